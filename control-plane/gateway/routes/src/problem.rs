//! What is wrong with an object.

/// The content of a condition or an event.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Problem {
    /// The cause, as one word.
    pub reason: &'static str,
    /// Cause and remedy, for people.
    pub message: String,
}

impl Problem {
    pub(crate) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        let mut message = message.into();
        // It may quote a large value.
        message.truncate(message.floor_char_boundary(1000));
        Problem { reason, message }
    }
}

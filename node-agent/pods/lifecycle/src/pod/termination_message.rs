//! The messages of containers that have ended or could not start. Source: kubelet `convertToKubeContainerStatus`, `normalizeStatus`.

use k8s_openapi::api::core::v1::ContainerStatus;

/// The containers of a pod have equal shares of so many bytes.
const POD_LIMIT: usize = 12 << 10;

/// The runtime's message, if there is one, and that of the container.
pub fn join(of_runtime: &str, own: &str) -> String {
    let separator = if of_runtime.is_empty() || own.is_empty() { "" } else { ": " };
    [of_runtime, separator, own].concat()
}

/// An error as the status and the Events of a container have it: that of a call to the runtime lacks its gRPC code.
pub fn without_code(error: &str) -> &str {
    let description = error.strip_prefix("rpc error: code = ").and_then(|rest| rest.split_once(" desc = "));
    description.map_or(error, |(_, description)| description)
}

/// Shortens the messages of all containers of a pod to their shares.
pub(super) fn shorten(lists: [&mut [ContainerStatus]; 3]) {
    let share = POD_LIMIT / lists.iter().map(|list| list.len()).sum::<usize>().max(1);
    let states = lists.into_iter().flatten().flat_map(|c| c.state.iter_mut().chain(&mut c.last_state));
    for message in states.filter_map(|state| state.terminated.as_mut()?.message.as_mut()) {
        cut(message, share);
    }
}

/// Keeps so many bytes. Each byte of a divided character becomes a replacement character, which therefore counts as one byte.
fn cut(message: &mut String, mut left: usize) {
    let end = message.char_indices().find_map(|(at, c)| {
        let size = if c == char::REPLACEMENT_CHARACTER { 1 } else { c.len_utf8() };
        left.checked_sub(size).map(|rest| left = rest).is_none().then_some(at)
    });
    if let Some(end) = end {
        message.truncate(end);
        message.extend(std::iter::repeat_n(char::REPLACEMENT_CHARACTER, left));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_cut_by_bytes_and_only_once() {
        for (limit, expected) in [(1, "a"), (3, "a\u{fffd}\u{fffd}"), (4, "a€"), (5, "a€b"), (6, "a€b")]
        {
            let mut message = "a€b".to_owned();
            for _ in 0..2 {
                cut(&mut message, limit);
                assert_eq!(message, expected, "{limit}");
            }
        }
    }

    #[test]
    fn an_error_of_the_runtime_loses_its_code() {
        assert_eq!(without_code("rpc error: code = Unknown desc = a desc = b"), "a desc = b");
        assert_eq!(without_code("a desc = b"), "a desc = b");
    }

    #[test]
    fn the_message_of_the_runtime_is_kept() {
        assert_eq!([join("lost", "own"), join("", "own"), join("lost", "")], ["lost: own", "own", "lost"]);
    }
}

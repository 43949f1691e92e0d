//! Counts the objects that are decoded or visited, for tests of how work grows with the cluster.

#[cfg(test)]
thread_local! {
    static VISITED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Counts objects; does nothing outside tests.
pub(crate) fn visit(_objects: usize) {
    #[cfg(test)]
    VISITED.set(VISITED.get() + _objects);
}

/// The number of objects that `work` visits.
#[cfg(test)]
pub(crate) fn of(work: impl FnOnce()) -> usize {
    let before = VISITED.get();
    work();
    VISITED.get() - before
}

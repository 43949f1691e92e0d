//! Work on many objects at a start, on all cores.

use std::thread;

/// Fewer items are not worth a thread.
const LEAST: usize = 2048;

/// The results of `work` for all items, in their order. Blocks.
pub fn map_in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let all = |part: &[T]| part.iter().map(&work).collect::<Vec<R>>();
    if items.len() <= LEAST {
        return all(items);
    }
    let cores = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        let parts = items.chunks(items.len().div_ceil(cores).max(LEAST));
        let started: Vec<_> =
            parts.map(|part| (part, thread::Builder::new().spawn_scoped(scope, move || all(part)))).collect();
        // A part for which there was no thread is done in this one.
        let results = started.into_iter().flat_map(|(part, thread)| {
            thread.ok().and_then(|thread| thread.join().ok()).unwrap_or_else(|| all(part))
        });
        results.collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_keep_their_order() {
        let items: Vec<usize> = (0..3 * LEAST + 1).collect();
        assert_eq!(map_in_parallel(&items, |item| *item), items);
    }
}

//! Methods with `dyn_async` behave as an `async fn` does.

use std::sync::Arc;

use futures::FutureExt;
use skep_macros::dyn_async;

#[dyn_async]
trait Owners: Sync {
    async fn count(&self, of: &Arc<()>, unused: Arc<()>, partly_used: (usize, Arc<()>)) -> usize;
}

#[dyn_async]
impl Owners for () {
    async fn count(&self, of: &Arc<()>, _: Arc<()>, partly_used: (usize, Arc<()>)) -> usize {
        Arc::strong_count(of) + partly_used.0
    }
}

/// Arguments may be guards, such as the seat of a request.
#[test]
fn arguments_live_until_the_future_ends() {
    let (guard, owners): (_, &dyn Owners) = (Arc::new(()), &());
    assert_eq!(owners.count(&guard, guard.clone(), (0, guard.clone())).now_or_never(), Some(3));
    assert_eq!(Arc::strong_count(&guard), 1);
}

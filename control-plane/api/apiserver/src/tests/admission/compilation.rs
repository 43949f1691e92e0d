//! Compilation of expressions in the background.

use skep_object::Object;
use skep_registry::cache::CachedIndex;
use skep_registry::cache::Index;
use std::sync::Arc;

/// The names of all ConfigMaps.
#[derive(Default)]
struct Names(Vec<String>);

impl Index for Names {
    type Kind = ();

    const RESOURCES: &'static [(&'static str, &'static str, ())] = &[("", "configmaps", ())];

    fn put(&mut self, (): (), object: &Object) {
        self.0.push(object.meta().name.to_string());
    }

    fn remove(&mut self, (): (), _: &Object) {}
}

#[tokio::test]
async fn changes_are_compiled_without_a_request() {
    let server = crate::tests::test_server().await;
    let caches = server.server.registry().caches().clone();
    let index = Arc::new(CachedIndex::<Names>::new(caches));
    let (compiled, mut states) = tokio::sync::mpsc::unbounded_channel();
    let compile = move |names: &Names| compiled.send(names.0.clone()).unwrap();
    let _compiling = index.follow(compile);
    assert!(states.recv().await.unwrap().is_empty());
    server.config_map("a", serde_json::json!({})).await;
    while states.recv().await.unwrap() != ["a"] {}
}

#[tokio::test]
async fn an_index_includes_a_resource_that_is_served_later() {
    let server = crate::tests::test_server().await;
    server.config_map("a", serde_json::json!({})).await;
    let caches = server.server.registry().caches().clone();
    let whole = caches.table();
    caches.change_table(|table| table.retain(|row| row.plural != "configmaps")).unwrap();
    let index = CachedIndex::<Names>::new(caches.clone());
    assert!(index.current().0.is_empty());
    caches.change_table(|_| whole).unwrap();
    assert_eq!(index.current().0, ["a"]);
}

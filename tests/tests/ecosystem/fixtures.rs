//! The fixtures of k8s.io/api: an object of each kind with all fields set, as JSON and as protobuf.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_api::protobuf;
use skep_api::schema::{drop_unavailable, inspect};
use xtask::layout::Layout;

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn the_fixtures_of_all_served_kinds_survive_a_round_trip() -> Result<()> {
    let module = xtask::clients::go_library(&Layout::find(), "k8s.io/api")?;
    let table = skep_kinds::table();
    let of_module = |name: &str| name.starts_with("io.k8s.api.");
    let (mut kinds, mut identical) = (0, 0);
    for row in table.rows().filter(|row| row.built_in_schema().is_some_and(|name| of_module(name))) {
        let (gvk, schema) = (&row.gvk, row.schema()?);
        let group = if gvk.group.is_empty() { "core" } else { &gvk.group };
        let read = |ending: &str| {
            let file = module.join(format!("testdata/HEAD/{group}.{}.{}.{ending}", gvk.version, gvk.kind));
            fs::read(&file).with_context(|| format!("cannot read {}", file.display()))
        };
        let (json, bytes): (Value, _) = (serde_json::from_slice(&read("json")?)?, read("pb")?);
        let served = |mut tree: Value| {
            drop_unavailable(schema, &mut tree, None, u8::MAX);
            tree
        };
        let unknown = inspect(schema, &mut json.clone()).map_err(anyhow::Error::msg)?;
        ensure!(unknown.is_empty(), "{gvk} has unknown fields: {unknown:?}");
        let encoded = protobuf::encode(&json, &gvk.api_version(), &gvk.kind)?;
        for bytes in [&bytes, &encoded] {
            assert_eq!(served(protobuf::decode(bytes)?.value), served(json.clone()), "{gvk}");
        }
        // The field `scheduling` of Jobs is off, and has no messages for its parts.
        ensure!(encoded == bytes || group == "batch", "{gvk} is encoded to other bytes");
        (kinds, identical) = (kinds + 1, identical + usize::from(encoded == bytes));
    }
    println!("{kinds} kinds, of which {identical} are encoded to the same bytes");
    ensure!(kinds > 60, "only {kinds} kinds were compared");
    Ok(())
}

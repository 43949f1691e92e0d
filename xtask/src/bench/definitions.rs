//! Memory and start time of a server with the CustomResourceDefinitions of many add-ons.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value, json};
use skep_testing::Random;

use super::idle::mib;
use super::scratch::{Scratch, kill_at_end};
use super::{BenchContext, Figure, Goal, start};
use crate::api::{Api, condition};
use crate::cluster::{servers, status, up};
use crate::prereq;
use crate::proc::{self, until};
use crate::ui::Step;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
/// Numbers of definitions, each with its number of fields. Together they have 28 MB, as those of 30 common add-ons do.
const SIZES: [(usize, usize); 3] = [(12, 2_700), (48, 660), (340, 92)];
/// Time in which the server frees memory.
const REST: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let definitions = context.against.map_or_else(|| Ok(generated()), read)?;
    prereq::ensure(&[prereq::BUILD])?;
    context.selection.build_binaries(context.layout)?;
    let scratch = Scratch::new(context.layout, "definitions")?;
    let config = start::lone_server(&scratch.dir)?;
    let process = servers::launch(&config, &config.server(1), context.layout)?;
    let end = kill_at_end(process)?;
    servers::await_ready(&config, &config.server(1), process)?;
    let megabytes = definitions.iter().map(|one| one.to_string().len()).sum::<usize>() as f64 / 1e6;
    figures.push(Figure::new(
        &format!("JSON of {} definitions", definitions.len()),
        megabytes,
        "MB",
        Goal::None,
    ));
    let mut memory = |when: &str, pid| -> Result<()> {
        thread::sleep(REST);
        let resident = mib(status::resident(pid).context("the server exited")?);
        figures.push(Figure::new(&format!("memory {when}"), resident, "MiB", Goal::None));
        Ok(())
    };
    install(&Api::open(&config.kubeconfig())?, &definitions)?;
    memory("after the installation", process.pid)?;
    drop(end);

    let (begun, api) = (Instant::now(), Api::open(&config.kubeconfig())?);
    let process = proc::daemon(&up::server_command(&config, context.layout)?, &config.log(up::SERVER))?;
    let _end = kill_at_end(process)?;
    ensure!(
        until(TIMEOUT, || api.get("/readyz").is_ok_and(|response| response.status == 200)),
        "the server is not ready"
    );
    let seconds = begun.elapsed().as_secs_f64();
    definitions.iter().try_for_each(|definition| api.list(&collection(definition).0).map(drop))?;
    memory("after a restart and a list of each kind", process.pid)?;
    // Whether the schema accepts the object does not matter.
    for (definition, (path, version)) in definitions.iter().map(|one| (one, collection(one))) {
        let kind = &definition["spec"]["names"]["kind"];
        api.create(&path, &json!({"apiVersion": version, "kind": kind, "metadata": {"name": "one"}}))?;
    }
    memory("after a write to each kind", process.pid)?;
    figures.push(Figure::new("restart until ready", seconds, "s", Goal::None));
    Ok(())
}

fn install(api: &Api, definitions: &[Value]) -> Result<()> {
    let step = Step::begin(format!("creating {} definitions", definitions.len()));
    for definition in definitions {
        let name = definition["metadata"]["name"].as_str().unwrap_or_default();
        api.create(DEFINITIONS, definition)?.success().with_context(|| name.to_owned())?;
        let get = || api.get(&format!("{DEFINITIONS}/{name}"))?.success();
        let is_established = || get().is_ok_and(|found| condition(&found, "Established") == Some("True"));
        ensure!(until(TIMEOUT, is_established), "{name} is not established");
    }
    step.done("");
    Ok(())
}

/// The path of a definition's objects in its last served version, and their `apiVersion`.
fn collection(definition: &Value) -> (String, String) {
    let spec = &definition["spec"];
    let served = spec["versions"].as_array().into_iter().flatten().rfind(|version| version["served"] == true);
    let [group, version, plural] =
        [&spec["group"], &served.unwrap_or(spec)["name"], &spec["names"]["plural"]]
            .map(|text| text.as_str().unwrap_or_default());
    let namespace = if spec["scope"] == "Namespaced" { "/namespaces/default" } else { "" };
    (format!("/apis/{group}/{version}{namespace}/{plural}"), format!("{group}/{version}"))
}

/// The definitions in a folder with one JSON file for each.
fn read(folder: &Path) -> Result<Vec<Value>> {
    let parse = |file: &Path| anyhow::Ok(serde_json::from_slice(&fs::read(file)?)?);
    let files =
        skep_testing::damage::files(folder).with_context(|| format!("cannot read {}", folder.display()))?;
    files
        .iter()
        .map(|file| {
            parse(&folder.join(file)).with_context(|| format!("{} is no definition in JSON", file.display()))
        })
        .collect()
}

/// Definitions of 30 groups. Every third has a second version with another schema.
fn generated() -> Vec<Value> {
    let mut random = Random::new(1);
    let sizes = SIZES.into_iter().flat_map(|(count, fields)| std::iter::repeat_n(fields, count));
    let definition = |(number, fields): (usize, usize)| {
        let (plural, group) = (format!("things{number}"), format!("group{}.example.com", number % 30));
        let version = |name: &str| {
            let schema = json!({"type": "object", "properties": {"spec": object(&mut random, fields)}});
            json!({"name": name, "served": true, "storage": name == "v1", "schema": {"openAPIV3Schema": schema}})
        };
        let versions: Vec<Value> =
            ["v1", "v2"].into_iter().take(1 + usize::from(number % 3 == 0)).map(version).collect();
        let names = json!({"plural": plural, "kind": format!("Thing{number}")});
        let spec = json!({"group": group, "scope": "Namespaced", "names": names, "versions": versions});
        json!({"metadata": {"name": format!("{plural}.{group}")}, "spec": spec})
    };
    sizes.enumerate().map(definition).collect()
}

/// The schema of an object with about this many fields at all levels.
fn object(random: &mut Random, fields: usize) -> Value {
    let (count, mut properties) = (fields.min(2 + random.below(8)), Map::new());
    for number in 0..count {
        let mut schema = match (fields / count - 1, random.below(20)) {
            (0, 0) => {
                json!({"type": "string", "maxLength": 63, "pattern": format!("^[a-z]{{1,{}}}$", 1 + random.below(9))})
            }
            (0, 1) => json!({"type": "integer", "x-kubernetes-validations": [{"rule": "self >= 0"}]}),
            (0, _) => json!({"type": random.pick(&["string", "string", "integer", "boolean"])}),
            (below, 0..=3) => json!({"type": "array", "maxItems": 2, "items": object(random, below)}),
            (below, _) => object(random, below),
        };
        schema["description"] =
            format!("Field {} is one of many. ", random.number()).repeat(1 + random.below(9)).into();
        properties.insert(format!("field{number}"), schema);
    }
    json!({"type": "object", "properties": properties})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_definitions_have_the_size_of_real_ones() {
        let all = generated();
        let megabytes = all.iter().map(|one| one.to_string().len()).sum::<usize>() / 1_000_000;
        assert_eq!((all.len(), megabytes), (400, 28));
        assert_eq!(collection(&all[3]).0, "/apis/group3.example.com/v2/namespaces/default/things3");
    }
}

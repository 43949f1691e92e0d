//! Programs that no package has, with the manifests of their projects, from the folder of `cargo xtask test ecosystem --against`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xtask::gate::ecosystem::AGAINST;
use xtask::oci::{Files, Image};
use xtask::run::text;

use super::{Lab, given_folder};

/// The manifests of one project, and the folder with the programs.
pub(super) struct Project {
    name: &'static str,
    pub(super) manifests: PathBuf,
    pub(super) bin: PathBuf,
}

impl Project {
    /// `None` if no folder is given, so that the test is skipped.
    pub(super) fn find(name: &'static str) -> Result<Option<Self>> {
        let needs = format!("{name} in the folder of `cargo xtask test ecosystem --against DIR`");
        let Some(folder) = given_folder(AGAINST, &needs) else { return Ok(None) };
        let manifests = folder.join(name);
        ensure!(manifests.is_dir(), "the folder {} is missing", manifests.display());
        Ok(Some(Project { name, manifests, bin: folder.join("bin") }))
    }

    /// Installs the project's chart in `kube-system`. `program` is the path of the program in its image.
    pub(super) fn install_chart(&self, lab: &Lab, program: &str, values: &Value) -> Result<()> {
        fs::write(lab.config.dir.join("values.json"), values.to_string())?;
        let (helm, chart) = (xtask::helm::program(&lab.layout)?, self.manifests.display().to_string());
        let run = |verb: &str| {
            let arguments = [verb, self.name, &chart, "--namespace=kube-system", "--values=values.json"];
            text(&mut lab.on_node(&helm, &arguments)?)
        };
        self.import(lab, &run("template")?, program)?;
        run("install").map(drop)
    }

    /// Applies the kustomization in a subfolder. `programs` are the paths of the programs in their images.
    pub(super) fn apply(&self, lab: &Lab, subfolder: &str, programs: &[&str]) -> Result<()> {
        let manifests = lab.kubectl(&["kustomize", &self.manifests.join(subfolder).display().to_string()])?;
        programs.iter().try_for_each(|program| self.import(lab, &manifests, program))?;
        lab.kubectl_input(&["apply", "--filename=-"], &manifests).map(drop)
    }

    /// Imports an image with only a program, under the name in the manifests that ends with the program's.
    fn import(&self, lab: &Lab, manifests: &str, program: &str) -> Result<()> {
        let name = Path::new(program).file_name().context("no file name")?;
        let tagged = format!("{}:", name.display());
        let images = manifests.lines().filter_map(|line| line.split_once("image: ")?.1.split(' ').next());
        let reference = images.map(|image| image.trim_matches('"')).find(|image| image.contains(&tagged));
        let file = self.bin.join(name);
        lab.import_image(&Image {
            reference: reference.with_context(|| format!("the manifests have no image for {program}"))?,
            files: Files::Program(program, &fs::read(&file).with_context(|| file.display().to_string())?),
            entrypoint: &[program],
            cmd: &[],
            user: "65532",
            path: "/",
        })
    }
}

/// Runs a scenario; adds the pods of `kube-system` and the ends of their logs to an error.
pub(super) fn with_logs(lab: &mut Lab, scenario: impl FnOnce(&mut Lab) -> Result<()>) -> Result<()> {
    scenario(lab).with_context(|| {
        let script = "kubectl get nodes,pods --all-namespaces --output=wide
            for pod in $(kubectl -n kube-system get pods --output=name); do kubectl -n kube-system logs $pod --tail=40; done";
        lab.shell(script).map(|output| output.stdout).unwrap_or_default()
    })
}

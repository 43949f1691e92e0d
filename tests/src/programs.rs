//! Programs of the tests in pods. No registry is needed: images are written from the built programs.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::json;
use xtask::cluster::containerd;
use xtask::oci::{Files, Image, write_archive};
use xtask::run::{captured, command, text};

use crate::{TestCluster, objects};

/// Port on which the programs serve HTTPS.
const PORT: u16 = 8443;

impl TestCluster {
    /// Runs a program in a pod of the namespace `default`, behind a Service of the same name with port 443, and waits until it
    /// accepts connections. It may create and patch `resources`, a list for kubectl.
    ///
    /// # Errors
    /// When the program has no file, the server rejects an object, and at the time limit.
    pub fn deploy(&self, name: &str, program: &Path, resources: &str) -> Result<()> {
        let image = self.import_program(name, program)?;
        let (role, account) = (format!("--clusterrole={name}"), format!("--serviceaccount=default:{name}"));
        let resources = format!("--resource={resources}");
        self.kubectl(&["create", "serviceaccount", name])?;
        self.kubectl(&["create", "clusterrole", name, "--verb=create,patch", &resources])?;
        self.kubectl(&["create", "clusterrolebinding", name, &role, &account])?;

        let mut deployment = objects::deployment(name, 1);
        let pod = &mut deployment["spec"]["template"]["spec"];
        pod["serviceAccountName"] = name.into();
        let container = &mut pod["containers"][0];
        container["image"] = image.into();
        container["args"] = json!([]);
        container["ports"] = json!([{"containerPort": PORT}]);
        container["readinessProbe"] = json!({"tcpSocket": {"port": PORT}, "periodSeconds": 1});
        let mut service = objects::service(name);
        service["spec"]["ports"] = json!([{"name": "https", "port": 443, "targetPort": PORT}]);
        self.create("/apis/apps/v1/namespaces/default/deployments", &deployment)?;
        self.create("/api/v1/namespaces/default/services", &service)?;
        self.wait_endpoints(name, 1)
    }

    /// Imports an image with a program and its shared libraries on all nodes; returns its reference.
    fn import_program(&self, name: &str, program: &Path) -> Result<String> {
        let root = self.config.dir.join("images").join(name);
        fs::create_dir_all(&root)?;
        // Symbols are the larger part of such a program.
        captured(command("strip").arg("-o").arg(root.join(name)).arg(program))?;
        let linked = text(command("ldd").arg(program))?;
        for library in libraries(&linked) {
            let copy = root.join(library.trim_start_matches('/'));
            fs::create_dir_all(copy.parent().context("a library without a folder")?)?;
            fs::copy(library, &copy).with_context(|| library.to_owned())?;
        }
        let reference = format!("localhost/{name}:{}", env!("CARGO_PKG_VERSION"));
        let entrypoint = format!("/{name}");
        self.import_image(&Image {
            reference: &reference,
            files: Files::Tree(&root),
            entrypoint: &[&entrypoint],
            cmd: &[],
            user: "",
            path: "/",
        })?;
        Ok(reference)
    }

    /// Imports an image on all nodes.
    ///
    /// # Errors
    /// When a file cannot be read, or containerd rejects the image.
    pub fn import_image(&self, image: &Image<'_>) -> Result<()> {
        let archives = [self.config.dir.join("image.tar")];
        write_archive(image, fs::File::create(&archives[0])?)?;
        containerd::import(&self.config, &archives)?;
        fs::remove_file(&archives[0])?;
        Ok(())
    }
}

/// The paths in the output of ldd, with that of the loader.
fn libraries(output: &str) -> impl Iterator<Item = &str> {
    output.lines().filter_map(|line| line.split_whitespace().find(|word| word.starts_with('/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_and_the_loader_are_found_in_the_output_of_ldd() {
        let output =
            "\tlinux-vdso.so.1 (0x7f)\n\tlibc.so.6 => /lib/x/libc.so.6 (0x7f)\n\t/lib64/ld.so.2 (0x7f)\n";
        assert_eq!(libraries(output).collect::<Vec<_>>(), ["/lib/x/libc.so.6", "/lib64/ld.so.2"]);
        assert_eq!(libraries("\tstatically linked\n").count(), 0);
    }
}

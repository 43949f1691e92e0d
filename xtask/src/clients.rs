//! Builds and lints the Go and Java programs of `tests/clients`. The first stage uses none of them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::cannot_run::CannotRun;
use crate::conda;
use crate::layout::Layout;
use crate::prereq::{self, Prerequisite};
use crate::run::{captured, command, passthrough, text, which};

/// The Go module, relative to the repository.
const MODULE: &str = "tests/clients/go";
/// The version of Go from conda-forge, for machines whose own is too old for the module.
const GO: &str = "1.26.3";
/// The programs run for seconds, so optimization would only cost time.
const UNOPTIMIZED: &str = "-gcflags=all=-N -l -dwarf=false -c=1";
/// Adds the file that imports the types of all kinds.
const ALL_KINDS: &str = "-tags=kinds";
/// The folder of the Java program, relative to the repository.
const JAVA: &str = "tests/clients/java";
const DOWNLOAD: &str = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies";

pub(crate) const JDK: &[Prerequisite] = &[
    Prerequisite {
        name: "javac",
        why: "compiles the test of Testcontainers for Java",
        package: "default-jdk-headless",
        is_present: || which("javac").is_some(),
    },
    Prerequisite {
        name: "Maven",
        why: "downloads Testcontainers for Java, and Checkstyle",
        package: "maven",
        is_present: || which("mvn").is_some(),
    },
];

/// Runs gofmt, go vet, javac's lints and Checkstyle, also after the first one has failed.
pub(crate) fn lint(layout: &Layout, all_kinds: bool) -> Result<()> {
    let bin = go_bin(layout)?;
    let format = text(in_module(layout, &bin.join("gofmt")).args(["-l", "-s", "."])).and_then(|files| {
        ensure!(files.is_empty(), "run `gofmt -s -w {MODULE}` to format these files:\n{files}");
        Ok(())
    });
    let mut vet = in_module(layout, &bin.join("go"));
    vet.args(["vet", UNOPTIMIZED]).args(all_kinds.then_some(ALL_KINDS)).arg("./...");
    let results = [format, passthrough(&mut vet), lint_java(layout)];
    results.into_iter().collect()
}

/// Builds a program of the module into `target/tools/clients`.
///
/// # Errors
/// When Go or a library cannot be downloaded, or the build fails.
pub fn go_program(layout: &Layout, name: &str) -> Result<PathBuf> {
    let program = layout.tools().join("clients").join(name);
    let mut build = in_module(layout, &go_bin(layout)?.join("go"));
    build.args(["build", UNOPTIMIZED, ALL_KINDS, "-buildvcs=false", "-ldflags=-s -w", "-o"]);
    captured(build.arg(&program).arg(format!("./{name}")))?;
    Ok(program)
}

/// The folder of a library of the module.
///
/// # Errors
/// When Go or the library cannot be downloaded.
pub fn go_library(layout: &Layout, name: &str) -> Result<PathBuf> {
    let go = go_bin(layout)?.join("go");
    captured(in_module(layout, &go).args(["mod", "download", name]))?;
    Ok(text(in_module(layout, &go).args(["list", "-m", "-f={{.Dir}}", name]))?.trim().into())
}

/// The folder with `go` and `gofmt`.
fn go_bin(layout: &Layout) -> Result<PathBuf> {
    let own = |arguments: [&str; 2]| text(in_module(layout, Path::new("go")).args(arguments));
    // An older Go refuses the module.
    let root =
        own(["list", "-m"]).and_then(|_| own(["env", "GOROOT"])).map(|root| PathBuf::from(root.trim()));
    let install = |_| conda::install(&layout.tools(), &format!("go-{GO}"), &[&format!("go-nocgo={GO}")]);
    Ok(root.or_else(install).map_err(CannotRun::because)?.join("bin"))
}

fn in_module(layout: &Layout, program: &Path) -> Command {
    let mut go = command(program);
    go.current_dir(layout.root.join(MODULE)).env_remove("GOROOT");
    go.envs([("CGO_ENABLED", "0"), ("GOGC", "400"), ("GOTOOLCHAIN", "local"), ("GOWORK", "off")]);
    go
}

/// Compiles the Java program, with warnings denied. Returns `target/tools/clients/java`, which has its class and its libraries.
pub(crate) fn java_program(layout: &Layout) -> Result<PathBuf> {
    prereq::ensure(&[JDK]).map_err(CannotRun::because)?;
    let dir = layout.tools().join("clients/java");
    let (wanted, installed) = (fs::read(layout.root.join(JAVA).join("pom.xml"))?, dir.join("pom.xml"));
    if !fs::read(&installed).is_ok_and(|installed| installed == wanted) {
        let _ = fs::remove_dir_all(&dir);
        let output = format!("-DoutputDirectory={}", dir.display());
        passthrough(jvm(layout, "mvn").args(["--batch-mode", "--quiet", DOWNLOAD, &output]))
            .map_err(CannotRun::because)?;
        fs::write(installed, wanted)?;
    }
    let mut javac = jvm(layout, "javac");
    javac.args(["-Xlint:all", "-Werror", "-proc:none", "-classpath"]).arg(dir.join("*"));
    passthrough(javac.arg("-d").arg(&dir).arg("K3s.java"))?;
    Ok(dir)
}

fn lint_java(layout: &Layout) -> Result<()> {
    let mut checkstyle = jvm(layout, "java");
    checkstyle.arg("-classpath").arg(java_program(layout)?.join("*"));
    checkstyle.args(["-Dorg.checkstyle.google.severity=error", "com.puppycrawl.tools.checkstyle.Main"]);
    passthrough(checkstyle.args(["-c", "/google_checks.xml", "K3s.java"]))
}

/// A Java tool, with options for a short run.
fn jvm(layout: &Layout, program: &str) -> Command {
    let mut tool = command(program);
    tool.current_dir(layout.root.join(JAVA));
    tool.env("_JAVA_OPTIONS", "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC");
    tool
}

//! Pages in a real browser without a window: Debian's Chromium, driven by the DevTools protocol over pipes.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use xtask::layout::Layout;
use xtask::run::command;

/// Starts Chromium with the protocol's descriptors 3 and 4 as input and output, and ends it if a page hangs.
const START: &str = r#"exec timeout 900 chromium "$@" 3<&0 4>&1 </dev/null >/dev/null"#;

/// Width and height of the page, as on a laptop.
const WINDOW: (u32, u32) = (1440, 900);

/// A browser with one page. It exits when it is dropped.
pub struct Browser {
    process: Child,
    messages: BufReader<ChildStdout>,
    /// Identifies the page in the protocol.
    session: Option<Value>,
    calls: u64,
    /// The errors of the requests for the page and its scripts.
    failures: Vec<String>,
    profile: tempfile::TempDir,
}

impl Browser {
    /// Starts the browser with an empty page.
    ///
    /// # Errors
    /// When it does not start.
    pub fn start() -> Result<Self> {
        let profile = tempfile::tempdir()?;
        let mut chromium = command("sh");
        chromium.args(["-c", START, "sh", "--headless", "--disable-gpu", "--no-first-run"]);
        // It asks no other machine for anything.
        chromium.args(["--disable-background-networking", "--disable-component-update", "--disable-sync"]);
        chromium.args(["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]);
        chromium.arg("--remote-debugging-pipe").arg(format!("--user-data-dir={}", profile.path().display()));
        if nix::unistd::geteuid().is_root() {
            chromium.arg("--no-sandbox");
        }
        let log = fs::File::create(profile.path().join("log"))?;
        let mut process = chromium.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).spawn()?;
        let messages = BufReader::new(process.stdout.take().context("the browser has no output")?);
        let mut browser =
            Browser { process, messages, session: None, calls: 0, failures: Vec::new(), profile };
        let page = browser.call("Target.createTarget", json!({"url": "about:blank"}))?;
        let attach = json!({"targetId": page["targetId"], "flatten": true});
        browser.session = Some(browser.call("Target.attachToTarget", attach)?["sessionId"].take());
        let size = json!({"width": WINDOW.0, "height": WINDOW.1, "deviceScaleFactor": 1, "mobile": false});
        browser.call("Emulation.setDeviceMetricsOverride", size)?;
        browser.call("Network.enable", json!({}))?;
        Ok(browser)
    }

    /// Loads a page anew, and waits until its scripts have run.
    ///
    /// # Errors
    /// When the page cannot be loaded.
    pub fn open(&mut self, url: &str) -> Result<()> {
        let mut loaded = self.load(url);
        // Chromium aborts all requests when the machine's network or its own settings change, as with `net::ERR_NETWORK_CHANGED`.
        if self.failures.iter().any(|error| error.ends_with("_CHANGED")) {
            loaded = self.load(url);
        }
        ensure!(self.failures.is_empty(), "cannot load all of {url}: {:?}", self.failures);
        loaded
    }

    fn load(&mut self, url: &str) -> Result<()> {
        // An address that differs from the last one only in its fragment would load nothing.
        for url in ["about:blank", url] {
            self.failures.clear();
            let page = self.call("Page.navigate", json!({"url": url}))?;
            ensure!(page["errorText"].is_null(), "cannot load {url}: {}", page["errorText"]);
            self.evaluate(
                "new Promise((done) => document.readyState === 'complete' ? done() : addEventListener('load', () => done()))",
            )?;
        }
        Ok(())
    }

    /// The value of a script in the page; that of a promise is awaited.
    ///
    /// # Errors
    /// When the script throws an exception.
    pub fn evaluate(&mut self, script: &str) -> Result<Value> {
        let request = json!({"expression": script, "awaitPromise": true, "returnByValue": true});
        let mut outcome = self.call("Runtime.evaluate", request)?;
        if let Some(details) = outcome.get("exceptionDetails") {
            bail!("a script has failed: {}", details["exception"]["description"]);
        }
        Ok(outcome["result"]["value"].take())
    }

    /// The value of a script in `tests/fixtures/map`.
    ///
    /// # Errors
    /// As [`Browser::evaluate`].
    pub fn run_fixture(&mut self, name: &str) -> Result<Value> {
        self.evaluate(&fs::read_to_string(Layout::find().root.join("tests/fixtures/map").join(name))?)
    }

    /// The elements of the page as HTML.
    ///
    /// # Errors
    /// When the browser fails.
    pub fn elements(&mut self) -> Result<String> {
        Ok(serde_json::from_value(self.evaluate("document.documentElement.outerHTML")?)?)
    }

    /// Checks the picture of the service map: lines, boxes and texts.
    ///
    /// # Errors
    /// With the picture's faults.
    pub fn check_geometry(&mut self) -> Result<()> {
        self.run_fixture("geometry.js")?;
        let faults = self.evaluate("geometryFaults()")?;
        ensure!(faults == json!([]), "{faults:#}");
        Ok(())
    }

    /// Saves the page as `NAME-light.png` and `NAME-dark.png`.
    ///
    /// # Errors
    /// When the browser fails, and I/O errors.
    pub fn save_screenshots(&mut self, dir: &Path, name: &str) -> Result<()> {
        fs::create_dir_all(dir)?;
        for scheme in ["dark", "light"] {
            let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
            self.call("Emulation.setEmulatedMedia", json!({"features": features}))?;
            let picture = self.call("Page.captureScreenshot", json!({}))?;
            let png = STANDARD.decode(picture["data"].as_str().context("a screenshot without data")?)?;
            fs::write(dir.join(format!("{name}-{scheme}.png")), png)?;
        }
        Ok(())
    }

    /// Sends a command and returns its result. Messages are JSON and end with a zero byte.
    fn call(&mut self, method: &str, parameters: Value) -> Result<Value> {
        self.calls += 1;
        let mut request = json!({"id": self.calls, "method": method});
        request["params"] = parameters;
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        let input = self.process.stdin.as_mut().context("the browser has no input")?;
        // If the browser has exited, its log says more than this error.
        let _ = input.write_all(format!("{request}\0").as_bytes());
        for message in (&mut self.messages).split(0) {
            let mut message: Value = serde_json::from_slice(&message?)?;
            if message["method"] == "Network.loadingFailed"
                && matches!(message["params"]["type"].as_str(), Some("Document" | "Script"))
            {
                self.failures.extend(message["params"]["errorText"].as_str().map(str::to_owned));
            }
            if message["id"] == self.calls {
                ensure!(message["error"].is_null(), "{method}: {}", message["error"]);
                return Ok(message["result"].take());
            }
        }
        bail!(
            "the browser has exited during {method}: {}",
            fs::read_to_string(self.profile.path().join("log"))?
        )
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // This closes the input, upon which the browser exits.
        let _ = self.process.wait();
    }
}

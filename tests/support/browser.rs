//! A real browser without a window, driven by its own driver over plain HTTP.
//!
//! The programs are taken from PATH; nothing is installed here. What a page logs and what it asks for over the network
//! is kept by the driver, and read after each page.

use super::process::Process;
use super::{secs, until};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// One browser with one window.
pub struct Browser {
    client: reqwest::Client,
    runtime: tokio::runtime::Runtime,
    session: String,
    _profile: tempfile::TempDir,
    _driver: Process,
}

/// Where a program is, if PATH has it.
fn found(name: &str) -> Option<std::path::PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|directory| directory.join(name)).find(|file| file.is_file())
}

impl Browser {
    /// Starts one; none: this machine has no browser, or no driver for it.
    pub fn start() -> Option<Self> {
        let (browser, driver) = (found("chromium")?, found("chromedriver")?);
        let mut driver = Process::start(Command::new(driver).arg("--port=0"));
        driver.hears("started successfully on port", secs(60));
        let said = driver.said();
        let port = said.split("successfully on port ").nth(1).and_then(|rest| rest.split('.').next());
        let base = format!("http://127.0.0.1:{}/session", port.expect("a port"));
        let profile = tempfile::tempdir().expect("a directory");
        let mut arguments = vec![
            "--headless".to_owned(),
            "--disable-gpu".to_owned(),
            "--disable-quic".to_owned(),
            "--no-first-run".to_owned(),
            "--disable-background-networking".to_owned(),
            "--disable-component-update".to_owned(),
            "--disable-sync".to_owned(),
            "--disable-dev-shm-usage".to_owned(),
            format!("--user-data-dir={}", profile.path().display()),
        ];
        // It does not start otherwise: its own protection needs another user.
        if rustix::process::geteuid().is_root() {
            arguments.push("--no-sandbox".to_owned());
        }
        let wanted = json!({ "capabilities": { "alwaysMatch": {
            "goog:chromeOptions": { "binary": browser, "args": arguments },
            "goog:loggingPrefs": { "browser": "ALL", "performance": "ALL" }
        }}});
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let client =
            reqwest::Client::builder().no_proxy().timeout(Duration::from_mins(1)).build().expect("a client");
        let mut browser = Self { client, runtime, session: base, _profile: profile, _driver: driver };
        let begun = browser.ask("", Some(&wanted));
        let id = begun["sessionId"].as_str().unwrap_or_else(|| panic!("no session: {begun}"));
        browser.session = format!("{}/{id}", browser.session);
        Some(browser)
    }

    /// Asks the driver; its answer's value.
    fn ask(&self, path: &str, body: Option<&Value>) -> Value {
        self.answer(path, body).unwrap_or_else(|error| panic!("the driver, asked {path} {body:?}: {error}"))
    }

    /// The same, where the page may be about to go.
    fn answer(&self, path: &str, body: Option<&Value>) -> Result<Value, String> {
        let url = format!("{}{path}", self.session);
        let request = match &body {
            Some(body) => self.client.post(&url).json(body),
            None => self.client.get(&url),
        };
        let answer = self.runtime.block_on(async { request.send().await?.json::<Value>().await });
        let answer = answer.map_err(|error| error.to_string())?;
        if answer["value"]["error"].is_null() {
            Ok(answer["value"].clone())
        } else {
            Err(format!("{answer:#}"))
        }
    }

    /// One command of the browser's own protocol.
    pub fn command(&self, name: &str, parameters: &Value) -> Value {
        self.ask("/goog/cdp/execute", Some(&json!({ "cmd": name, "params": parameters })))
    }

    /// Opens an address, and waits until it is there.
    pub fn open(&self, url: &str) {
        self.ask("/url", Some(&json!({ "url": url })));
    }

    /// Runs a function's body in the page, and returns what that returns.
    pub fn run(&self, script: &str) -> Value {
        self.ask("/execute/sync", Some(&called(script)))
    }

    /// How it looks: width in pixels, dark or light.
    pub fn wear(&self, width: u32, dark: bool) {
        let screen = json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false });
        self.command("Emulation.setDeviceMetricsOverride", &screen);
        let scheme = if dark { "dark" } else { "light" };
        let feature = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.command("Emulation.setEmulatedMedia", &feature);
        let worn = self.run("return [innerWidth, matchMedia('(prefers-color-scheme: dark)').matches]");
        assert_eq!(worn, json!([width, dark]), "the browser does not look as it was told");
    }

    /// What the page logged since this was last asked.
    pub fn logged(&self) -> Vec<String> {
        let rows = self.ask("/se/log", Some(&json!({ "type": "browser" })));
        let text = |row: &Value| row["message"].as_str().unwrap_or_default().to_owned();
        rows.as_array().expect("a log").iter().map(text).filter(|said| !is_its_own(said)).collect()
    }

    /// What was asked for over the network since this was last asked.
    pub fn requested(&self) -> Vec<String> {
        let rows = self.ask("/se/log", Some(&json!({ "type": "performance" })));
        let read = |row: &Value| {
            let event: Value = serde_json::from_str(row["message"].as_str()?).ok()?;
            let event = &event["message"];
            let url = event["params"]["request"]["url"].as_str()?.to_owned();
            let asks = event["params"]["documentURL"].as_str().unwrap_or_default();
            (event["method"] == "Network.requestWillBeSent" && !is_its_own(asks)).then_some(url)
        };
        rows.as_array().expect("a log").iter().filter_map(read).collect()
    }

    /// A picture of the whole page.
    pub fn picture(&self, file: &Path) {
        use base64::Engine as _;
        let size = self.command("Page.getLayoutMetrics", &json!({}))["cssContentSize"].clone();
        let clip = json!({ "x": 0, "y": 0, "width": size["width"], "height": size["height"], "scale": 1 });
        let ask = json!({ "format": "png", "captureBeyondViewport": true, "clip": clip });
        let shot = self.command("Page.captureScreenshot", &ask);
        let bytes =
            base64::engine::general_purpose::STANDARD.decode(shot["data"].as_str().expect("a picture"));
        std::fs::write(file, bytes.expect("base64")).expect("written");
    }

    /// Waits until something is so in the page: an expression. While one page gives way to the next there is none, and
    /// neither what it is asked about nor an answer.
    pub fn becomes(&self, what: &str) {
        let asked = format!("return [Boolean({what}), location.href, document.body.innerText]");
        until(what, secs(60), || match self.answer("/execute/sync", Some(&called(&asked)))? {
            seen if seen[0] == true => Ok(()),
            seen => Err(seen.to_string()),
        });
    }
}

/// Whether that is of the browser's own pages: it begins with one, whatever it is asked for.
fn is_its_own(url: &str) -> bool {
    url.starts_with("chrome://") || url.starts_with("chrome-untrusted://")
}

fn called(script: &str) -> Value {
    json!({ "script": script, "args": [] })
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Its processes end with its session; the driver is killed afterwards. The request is made inside the runtime:
        // its timeout needs one, and a panic here while a test fails would end all other tests.
        let _ = self.runtime.block_on(async { self.client.delete(&self.session).send().await });
    }
}

//! Controls headless Chromium through the `WebDriver` HTTP protocol.
//!
//! The browser and driver must already be on `PATH`. The driver records console messages and
//! network requests, which tests read after each page.

use super::process::Process;
use super::{secs, wait_until};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// A browser session with one window.
pub struct Browser {
    client: reqwest::Client,
    runtime: tokio::runtime::Runtime,
    session: String,
    _profile: tempfile::TempDir,
    _driver: Process,
}

/// Finds a program on `PATH`.
fn find_program(name: &str) -> Option<std::path::PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|directory| directory.join(name)).find(|file| file.is_file())
}

impl Browser {
    /// Starts a browser. Returns `None` if Chromium or its driver is not installed.
    pub fn start() -> Option<Self> {
        let browser = find_program("chromium")?;
        let driver = find_program("chromedriver")?;
        let mut driver = Process::start(Command::new(driver).arg("--port=0"));
        driver.wait_for_output("started successfully on port", secs(60));
        let text = driver.logs();
        let port =
            text.split("successfully on port ").nth(1).and_then(|rest| rest.split('.').next());
        let base = format!("http://127.0.0.1:{}/session", port.expect("parse driver port"));
        let profile = tempfile::tempdir().expect("create directory");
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
        // Chromium's sandbox does not work as root.
        if rustix::process::geteuid().is_root() {
            arguments.push("--no-sandbox".to_owned());
        }
        let capabilities = json!({ "capabilities": { "alwaysMatch": {
            "goog:chromeOptions": { "binary": browser, "args": arguments },
            "goog:loggingPrefs": { "browser": "ALL", "performance": "ALL" }
        }}});
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("build runtime");
        let client = trued_runtime::http::plain_client_builder()
            .expect("initialize TLS")
            .timeout(Duration::from_mins(1))
            .build()
            .expect("build HTTP client");
        let mut browser =
            Self { client, runtime, session: base, _profile: profile, _driver: driver };
        let created = browser.request("", Some(&capabilities));
        let id = created["sessionId"].as_str().unwrap_or_else(|| panic!("no session: {created}"));
        browser.session = format!("{}/{id}", browser.session);
        Some(browser)
    }

    /// Sends a request to the driver and returns the response value.
    fn request(&self, path: &str, body: Option<&Value>) -> Value {
        self.try_request(path, body)
            .unwrap_or_else(|error| panic!("driver request {path} {body:?} failed: {error}"))
    }

    /// Sends a request that may fail, for example during navigation.
    fn try_request(&self, path: &str, body: Option<&Value>) -> Result<Value, String> {
        let url = format!("{}{path}", self.session);
        let request = match &body {
            Some(body) => self.client.post(&url).json(body),
            None => self.client.get(&url),
        };
        let response = self.runtime.block_on(async { request.send().await?.json::<Value>().await });
        let response = response.map_err(|error| error.to_string())?;
        if response["value"]["error"].is_null() {
            Ok(response["value"].clone())
        } else {
            Err(format!("{response:#}"))
        }
    }

    /// Runs a Chrome `DevTools` Protocol command.
    pub fn command(&self, name: &str, parameters: &Value) -> Value {
        self.request("/goog/cdp/execute", Some(&json!({ "cmd": name, "params": parameters })))
    }

    /// Opens a URL and waits for it to load.
    pub fn open(&self, url: &str) {
        self.request("/url", Some(&json!({ "url": url })));
    }

    /// Runs a JavaScript function body in the page and returns its result.
    pub fn run(&self, script: &str) -> Value {
        self.request("/execute/sync", Some(&script_request(script)))
    }

    /// Types into the focused element. Control (U+E009) stays down until the last key.
    pub fn press(&self, keys: &str) {
        const CONTROL: char = '\u{e009}';
        let mut actions = Vec::new();
        for key in keys.chars() {
            actions.push(json!({ "type": "keyDown", "value": key }));
            if key != CONTROL {
                actions.push(json!({ "type": "keyUp", "value": key }));
            }
        }
        actions.push(json!({ "type": "keyUp", "value": CONTROL }));
        let keyboard = json!({ "type": "key", "id": "keyboard", "actions": actions });
        self.request("/actions", Some(&json!({ "actions": [keyboard] })));
    }

    /// Sets the viewport width in pixels and the colour scheme.
    pub fn set_viewport(&self, width: u32, dark: bool) {
        let screen =
            json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false });
        self.command("Emulation.setDeviceMetricsOverride", &screen);
        let scheme = if dark { "dark" } else { "light" };
        let feature = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.command("Emulation.setEmulatedMedia", &feature);
        let applied =
            self.run("return [innerWidth, matchMedia('(prefers-color-scheme: dark)').matches]");
        assert_eq!(applied, json!([width, dark]), "the viewport or colour scheme was not applied");
    }

    /// Returns console messages since the last call.
    pub fn console_messages(&self) -> Vec<String> {
        let rows = self.request("/se/log", Some(&json!({ "type": "browser" })));
        let text = |row: &Value| row["message"].as_str().unwrap_or_default().to_owned();
        rows.as_array()
            .expect("expected a log array")
            .iter()
            .map(text)
            .filter(|message| !is_internal_page(message))
            .collect()
    }

    /// Returns the URLs requested since the last call.
    pub fn requested_urls(&self) -> Vec<String> {
        let rows = self.request("/se/log", Some(&json!({ "type": "performance" })));
        let read = |row: &Value| {
            let event: Value = serde_json::from_str(row["message"].as_str()?).ok()?;
            let event = &event["message"];
            let url = event["params"]["request"]["url"].as_str()?.to_owned();
            let document_url = event["params"]["documentURL"].as_str().unwrap_or_default();
            (event["method"] == "Network.requestWillBeSent" && !is_internal_page(document_url))
                .then_some(url)
        };
        rows.as_array().expect("expected a log array").iter().filter_map(read).collect()
    }

    /// Saves a full-page screenshot.
    pub fn screenshot(&self, file: &Path) {
        use base64::Engine as _;
        let size = self.command("Page.getLayoutMetrics", &json!({}))["cssContentSize"].clone();
        // The capture has no scrollbar, so the page becomes wider than its measured content.
        let width = self.run("return Math.max(innerWidth, document.documentElement.scrollWidth)");
        let clip = json!({ "x": 0, "y": 0, "width": width, "height": size["height"], "scale": 1 });
        let parameters = json!({
            "format": "png",
            "captureBeyondViewport": true,
            "optimizeForSpeed": true,
            "clip": clip,
        });
        let shot = self.command("Page.captureScreenshot", &parameters);
        let bytes = base64::engine::general_purpose::STANDARD
            .decode(shot["data"].as_str().expect("missing screenshot data"));
        std::fs::write(file, bytes.expect("base64")).expect("written");
    }

    /// Waits until a JavaScript expression is true. Errors during navigation are retried.
    pub fn wait_for(&self, expression: &str) {
        let script =
            format!("return [Boolean({expression}), location.href, document.body.innerText]");
        wait_until(expression, secs(60), || {
            match self.try_request("/execute/sync", Some(&script_request(&script)))? {
                result if result[0] == true => Ok(()),
                result => Err(result.to_string()),
            }
        });
    }
}

/// Whether a URL is an internal browser page. The browser always opens one at startup.
fn is_internal_page(url: &str) -> bool {
    url.starts_with("chrome://") || url.starts_with("chrome-untrusted://")
}

fn script_request(script: &str) -> Value {
    json!({ "script": script, "args": [] })
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Deleting the session stops the browser; the driver is killed afterwards. Build the
        // request inside the runtime, because its timeout needs one, and a panic here during a test
        // failure would abort all tests.
        let _ = self.runtime.block_on(async { self.client.delete(&self.session).send().await });
    }
}

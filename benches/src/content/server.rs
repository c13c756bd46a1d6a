//! A fleet with one repository, and a client of its content API that keeps its connection open.

use super::files;
use crate::herd::fleet::LocalFleet;
use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::{RequestBuilder, Url};
use serde_json::{Value, json};
use std::path::Path;
use std::time::{Duration, Instant};

const NAME: &str = "team/site";
const TIMEOUT: Duration = Duration::from_mins(1);
/// The file that commits rewrite. Like the file of a pushing writer, it is in the root directory.
const EDITED_FILE: &str = "edited";

pub(super) struct Server {
    pub(super) clone_url: String,
    /// The repository's URL in the content API.
    api_url: Url,
    http: reqwest::Client,
    pub(super) fleet: LocalFleet,
}

impl Server {
    /// Starts three fileservers, each with a replica of `source`.
    pub(super) async fn start(program: &Path, source: &Path) -> anyhow::Result<Self> {
        let fleet = LocalFleet::start_empty(program, 3, &[]).await?;
        let source = source.to_string_lossy();
        fleet.cli(["repo", "import", "--name", NAME, "--replicas", "3", &source])?;
        let clone_url = fleet.repository_field(NAME, "/clone_url")?;
        let api_url = Url::parse(&clone_url)?.join(&format!("/api/v3/repos/{NAME}"))?;
        let http = trued_runtime::http::plain_client_builder()?.timeout(TIMEOUT).build()?;
        Ok(Self { clone_url, api_url, http, fleet })
    }

    /// Reads one of the numbered files, and returns the duration.
    pub(super) async fn time_read(&self, number: u32) -> anyhow::Result<Duration> {
        self.time_file(files::BRANCH, &files::path(number), &files::content(number)).await
    }

    /// Commits a version of one file to `main`, and returns the duration.
    pub(super) async fn time_commit(&self, number: u32) -> anyhow::Result<Duration> {
        let file = json!({ "path": EDITED_FILE, "content": format!("{number}\n") });
        let body = json!({ "branch": "main", "message": "Edit a file", "files": [file] });
        let request = self.http.post(format!("{}/commits", self.api_url)).json(&body);
        let started = Instant::now();
        send(request).await?;
        Ok(started.elapsed())
    }

    /// Fails unless `main` has this version of the file.
    pub(super) async fn verify_commit(&self, number: u32) -> anyhow::Result<()> {
        self.time_file("main", EDITED_FILE, &format!("{number}\n")).await.map(drop)
    }

    async fn time_file(
        &self,
        branch: &str,
        path: &str,
        expected: &str,
    ) -> anyhow::Result<Duration> {
        let request = self.http.get(format!("{}/contents/{path}?ref={branch}", self.api_url));
        let started = Instant::now();
        let body = send(request).await?;
        let elapsed = started.elapsed();
        let file: Value = serde_json::from_str(&body)?;
        let encoded = file["content"].as_str().with_context(|| format!("{path} has no content"))?;
        let content = STANDARD.decode(encoded.replace('\n', ""))?;
        ensure!(content == expected.as_bytes(), "{path} on {branch} has the wrong content");
        Ok(elapsed)
    }
}

/// Returns the body of a successful response.
async fn send(request: RequestBuilder) -> anyhow::Result<String> {
    let response = request.send().await?;
    let status = response.status();
    let body = response.text().await?;
    ensure!(status.is_success(), "the content API returned {status}: {body}");
    Ok(body)
}

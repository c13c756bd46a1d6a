//! Writers that send ready-made requests, so that the server gets the CPUs that git clients use.

use anyhow::{Context as _, ensure};
use std::io::Write as _;
use std::time::Duration;
use trued_pack::{HashKind, ObjectKind, PackBuilder};

const TIMEOUT: Duration = Duration::from_mins(2);

/// A client with its own connection and branch.
pub(super) struct PreparedWriter {
    http: reqwest::Client,
    pub(super) url: String,
    /// Full name of the branch.
    pub(super) branch: String,
    /// The last acknowledged commit, or the one from which the branch starts.
    pub(super) tip: String,
    pushes: u32,
}

impl PreparedWriter {
    pub(super) fn new(url: &str, number: usize, start: &str) -> anyhow::Result<Self> {
        Ok(Self {
            http: trued_runtime::http::plain_client_builder()?.timeout(TIMEOUT).build()?,
            url: url.to_owned(),
            branch: format!("refs/heads/writer-{number}"),
            tip: start.to_owned(),
            pushes: 0,
        })
    }

    /// Lists the refs and pushes a commit, as git does. Fails unless the listing has the previous
    /// push and the server acknowledges this one.
    pub(super) async fn push(&mut self) -> anyhow::Result<()> {
        let Self { http, url, branch, tip, pushes } = &*self;
        let listing = http.get(format!("{url}/info/refs?service=git-receive-pack")).send().await?;
        let listing = listing.error_for_status()?.text().await?;
        let is_listed = *pushes == 0 || listing.contains(&format!("{tip} {branch}"));
        ensure!(is_listed, "{url} does not list {branch} at {tip}");

        let (new, pack) = self.next_commit()?;
        let old = if *pushes == 0 { &"0".repeat(tip.len()) } else { tip };
        let command = format!("{old} {new} {branch}\0 report-status side-band-64k quiet");
        let mut body = Vec::new();
        write!(body, "{:04x}{command}0000", command.len() + 4)?;
        body.extend(pack);
        let request = http.post(format!("{url}/git-receive-pack")).body(body);
        let request = request.header("content-type", "application/x-git-receive-pack-request");
        let report = request.send().await?.error_for_status()?.text().await?;
        ensure!(report.contains(&format!("ok {branch}\n")), "{url} rejected a push: {report}");
        self.tip = new;
        self.pushes += 1;
        Ok(())
    }

    /// Returns the ID of a commit with one new file, and a pack of its three objects.
    fn next_commit(&self) -> anyhow::Result<(String, Vec<u8>)> {
        let Self { branch, tip, pushes, .. } = self;

        let mut pack = PackBuilder::new(HashKind::Sha1);
        let blob = pack.add(ObjectKind::Blob, format!("{branch} {pushes}\n").as_bytes())?;
        let tree =
            hex::encode(pack.add(ObjectKind::Tree, &[b"100644 file\0", &blob[..]].concat())?);
        let time = super::writers::FIRST_COMMIT_TIME + pushes + 1;
        let person = format!("bench <bench@example.org> {time} +0000");
        let commit = format!("tree {tree}\nparent {tip}\nauthor {person}\ncommitter {person}\n\n");
        let commit = hex::encode(pack.add(ObjectKind::Commit, commit.as_bytes())?);
        Ok((commit, pack.finish().context("cannot build a pack")?))
    }
}

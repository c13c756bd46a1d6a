//! Tests of reads and the packer on real replicas, with stock git as the reference and as the
//! client.

mod comparison;
mod faults;
mod history;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use futures::future::Either;
use tokio::sync::Semaphore;
use trued_git::pktline;
use trued_model::ByteSize;
use trued_model::client::Client;
use trued_model::fleet::ObjectFormat;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::RepositoryId;
use trued_model::wire::read::{CloneFilter, ReadService};
use trued_model::wire::{PruneRequest, RpcError};
use trued_runtime::shutdown::Shutdown;

use super::lines::write_line;
use super::{ContentEncoding, GitReadRequest, ReadCaller, ReadOptions, ReadServer};
use crate::testing::fileserver::{ID, Origin, TestFileserver, git, operation_context};
use crate::traffic::admission::{Admission, Machine};
use crate::traffic::operation_log::OperationLog;
use crate::{AdmissionSettings, repair};

const HIDDEN: &str = "refs/pull";

/// One round of a fetch.
#[derive(Debug, Clone, Default)]
struct Request {
    is_version_0: bool,
    wants: Vec<String>,
    haves: Vec<String>,
    /// Such as `deepen 1`.
    arguments: Vec<String>,
    /// Such as `thin-pack`.
    flags: Vec<&'static str>,
    is_negotiating: bool,
}

impl Request {
    fn of(want: &str) -> Self {
        Self { wants: vec![want.to_owned()], ..Self::default() }
    }

    const fn protocol(&self) -> &'static str {
        if self.is_version_0 { "version=0" } else { "version=2" }
    }

    fn encode(&self, format: ObjectFormat) -> Vec<u8> {
        let mut lines: Vec<_> = self.wants.iter().map(|id| format!("want {id}")).collect();
        lines.extend(self.arguments.iter().cloned());
        let flags = self.flags.iter().chain(&["ofs-delta", "no-progress"]).map(ToString::to_string);
        let object_format = format!("object-format={format}");
        if self.is_version_0 {
            let basics = ["multi_ack_detailed side-band-64k filter".to_owned(), object_format];
            lines[0] = [lines[0].clone()]
                .into_iter()
                .chain(flags)
                .chain(basics)
                .collect::<Vec<_>>()
                .join(" ");
            lines.push("0000".to_owned());
        } else {
            lines.splice(..0, ["command=fetch".to_owned(), object_format, "0001".to_owned()]);
            lines.extend(flags.filter(|flag| flag != "no-done"));
        }
        lines.extend(self.haves.iter().map(|id| format!("have {id}")));
        lines.extend((!self.is_negotiating).then(|| "done".to_owned()));
        lines.extend((self.is_negotiating || !self.is_version_0).then(|| "0000".to_owned()));
        let mut body = Vec::new();
        for line in lines {
            match line.as_str() {
                "0000" | "0001" => body.extend(line.bytes()),
                line => write_line(&mut body, &[line.as_bytes()]),
            }
        }
        body
    }
}

/// A response, split into its text and its pack.
#[derive(Debug, Default)]
struct Response {
    lines: Vec<String>,
    pack: Vec<u8>,
}

impl Response {
    fn parse(mut body: &[u8]) -> Self {
        let mut response = Self::default();
        while !body.is_empty() {
            let (packet, rest) = pktline::split(body).unwrap();
            match &packet[4..] {
                [1, data @ ..] => response.pack.extend(data),
                [2, ..] => {}
                [] => response.lines.push(String::from_utf8_lossy(packet).into_owned()),
                text => response.lines.push(String::from_utf8_lossy(text).into_owned()),
            }
            body = rest;
        }
        response
    }

    /// Has git receive the pack into `client`, which must have the bases of its deltas. Returns the
    /// objects that were sent.
    fn objects(&self, client: &Path, format: ObjectFormat) -> BTreeSet<String> {
        let directory = tempfile::tempdir().unwrap();
        let pack = directory.path().join("sent.pack");
        git(client, &["index-pack", "--stdin", "--fix-thin", pack.to_str().unwrap()], &self.pack);
        let index = std::fs::read(pack.with_extension("idx")).unwrap();
        let listing = text(client, &["show-index", &format!("--object-format={format}")], &index);
        let end = self.pack.len() - format.hex_len() / 2;
        let entries = listing.lines().map(|line| line.split(' ').collect::<Vec<_>>());
        let sent: Vec<_> =
            entries.filter(|entry| entry[0].parse::<usize>().unwrap() < end).collect();
        let objects: BTreeSet<_> = sent.iter().map(|entry| entry[1].to_owned()).collect();
        assert_eq!(objects.len(), sent.len(), "an object was sent twice");
        objects
    }
}

fn text(at: &Path, arguments: &[&str], input: &[u8]) -> String {
    String::from_utf8(git(at, arguments, input)).unwrap().trim().to_owned()
}

/// A fileserver that serves reads.
struct Server {
    files: TestFileserver,
    reads: Arc<ReadServer>,
    format: ObjectFormat,
    /// The repository that is read.
    id: RepositoryId,
}

impl Server {
    async fn import(origin: &Origin) -> Self {
        let files = TestFileserver::start("fs1").await;
        files.import(origin).await.unwrap();
        let settings = AdmissionSettings::default();
        let machine = Machine::detect(&settings);
        let admission = Admission::new(settings, machine);
        let log = OperationLog::new(Arc::default());
        let reads = ReadServer::new(Arc::clone(&files.store), Shutdown::default(), admission, log);
        Self { files, reads, format: origin.format, id: ID }
    }

    fn path(&self) -> PathBuf {
        self.files.store.layout.repository(self.id)
    }

    fn enable_cache(&self) {
        self.files.store.cache.set_max_size(ByteSize::gib(1));
    }

    fn gits_started(&self) -> i64 {
        self.files.store.client_git.started()
    }

    async fn start(&self, request: &Request) -> Result<Body, RpcError> {
        let options = ReadOptions {
            caller: ReadCaller::Direct,
            client: Client::default(),
            service: ReadService::UploadPack,
            protocol: Some(request.protocol()),
            filters: vec![CloneFilter::BlobNone],
            hidden_refs: HiddenRefs::from_header(HIDDEN),
            expected_refs: None,
            staged_objects: None,
        };
        let body = Body::from(request.encode(self.format));
        let request =
            GitReadRequest::Service { request: body, encoding: ContentEncoding::Identity };
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let permit = async { Ok(Either::Left(permit)) };
        self.reads.serve(self.id, options, request, self.reads.begin(None), permit).await
    }

    async fn fetch(&self, request: &Request) -> Option<Response> {
        finish(self.start(request).await.ok()?).await
    }

    /// Fetches without git, and returns the objects.
    async fn pack(&self, request: &Request) -> BTreeSet<String> {
        let before = self.gits_started();
        let response = self.fetch(request).await.unwrap();
        assert_eq!(self.gits_started(), before, "the packer declined");
        response.objects(&Origin::empty(self.format).path, self.format)
    }

    /// Stores what `tips` add as a push does, with these options for `pack-objects`.
    fn receive(&self, origin: &Origin, tips: &str, options: &[&str]) {
        let known = text(&self.path(), &["for-each-ref", "--format=^%(objectname)"], b"");
        let arguments = [&["pack-objects", "-q", "--revs", "--stdout"], options].concat();
        let pack = git(&origin.path, &arguments, format!("{tips}\n{known}\n").as_bytes());
        git(&self.path(), &["index-pack", "--stdin", "--fix-thin", "--no-rev-index"], &pack);
    }

    async fn purge(&self) {
        let request = PruneRequest { keep: Some(Vec::new()) };
        repair::prune(&self.files.store, self.id, &request, &operation_context()).await.unwrap();
    }
}

/// Reads the rest of a response. Returns `None` if it fails.
async fn finish(body: Body) -> Option<Response> {
    to_bytes(body, usize::MAX).await.ok().map(|body| Response::parse(&body))
}

#[test]
fn only_known_protocols_reach_git() {
    assert_eq!(super::protocol(Some("version=2")), Some("version=2"));
    for other in ["version=3", "version=2:x", "version=2 ", "", "VERSION=2"] {
        assert_eq!(super::protocol(Some(other)), None, "{other}");
    }
    assert_eq!(super::protocol(None), None);
}

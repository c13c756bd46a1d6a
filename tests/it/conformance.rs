//! Sends identical valid and invalid pushes to stock `git receive-pack` and to a router, and
//! compares the results.
//!
//! The final refs and each command's status must match. Where Git gives a specific, searchable
//! rejection message, the router must give the same one.

mod cases;
mod wire;

use crate::router::clone_url;
use cases::{CASES, Case, Pack, STRICTER};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Output;
use trued_testkit::git::{git, git_command, git_with_input};
use trued_testkit::process::output_with_input;
use trued_testkit::up::LocalFleet;
use wire::{PushReport, packet};

/// Generic Git messages, for which the router may give a more specific reason.
const GENERIC_ERRORS: [&str; 2] = ["failed to update ref", "atomic transaction failed"];

/// The source repository for objects, and the two push targets.
struct ConformanceEnv {
    source: PathBuf,
    stock: PathBuf,
    url: String,
    known: BTreeMap<&'static str, String>,
    empty_pack: Vec<u8>,
}

#[test]
fn router_matches_stock_receive_pack() {
    let up = LocalFleet::quiet(&["--fileservers", "3"]);
    let env = ConformanceEnv::new(&up);
    let mut failures = Vec::new();
    for (number, case) in CASES.iter().enumerate() {
        let prepared = EncodedPush::new(&env, number, case);
        let expected = env.push_to_stock(&prepared);
        let actual = env.push_to_router(&prepared);
        println!("{number:2} {}: git {expected:?}, router {actual:?}", case.name);
        if let Err(why) = compare_reports(&prepared, &expected, &actual) {
            failures
                .push(format!("{}: {why}\n  git    {expected:?}\n  router {actual:?}", case.name));
        }
        let plain = env.references(&env.stock);
        let routed = env.references(Path::new(&env.url));
        assert_eq!(
            plain, routed,
            "{}: refs differ; git {expected:?}, router {actual:?}",
            case.name
        );
    }
    let prepared = EncodedPush::new(&env, CASES.len(), &STRICTER);
    let actual = env.push_to_router(&prepared);
    let all_rejected = prepared.names.iter().all(|name| actual.rejection(name).is_some());
    assert!(all_rejected, "{}: {actual:?}", STRICTER.name);
    assert!(CASES.len() >= 60);
    assert!(failures.is_empty(), "{} of {}:\n{}", failures.len(), CASES.len(), failures.join("\n"));
}

/// Checks that both reports agree on each command. An unparseable push counts as rejecting every
/// command.
fn compare_reports(
    prepared: &EncodedPush,
    expected: &PushReport,
    actual: &PushReport,
) -> Result<(), String> {
    if !prepared.case.capabilities.contains("report-status") {
        return Ok(());
    }
    for name in &prepared.names {
        let git = expected.rejection(name);
        let ours = actual.rejection(name);
        match (git, ours) {
            (None, None) => {}
            (Some(git), Some("")) => {
                return Err(format!("{name}: git reports {git:?}, but the router gives no reason"));
            }
            // Pack errors are reported in the unpack status, so per-command messages may differ.
            (Some(git), Some(ours))
                if git == ours || GENERIC_ERRORS.contains(&git) || expected.unpack_failed() => {}
            (git, ours) => return Err(format!("{name}: git {git:?}, router {ours:?}")),
        }
    }
    if expected.unpack_failed() && !actual.unpack_failed() && actual.unpack.is_some() {
        return Err("git failed to unpack, but the router reports success".to_owned());
    }
    Ok(())
}

/// An encoded push request.
struct EncodedPush {
    case: &'static Case,
    names: Vec<String>,
    body: Vec<u8>,
}

impl EncodedPush {
    /// Creates the case's initial refs in both repositories and builds its objects.
    fn new(env: &ConformanceEnv, number: usize, case: &'static Case) -> Self {
        let mut labels = env.known.clone();
        for (label, parent) in [("N", "C"), ("P", "N"), ("S", "A")] {
            if case.needs(label) {
                let parent = labels[parent].clone();
                labels.insert(label, env.commit(&parent, &format!("{label} {number}")));
            }
        }
        if case.needs("bad") {
            let tree = &labels["tree"];
            let bad = format!("tree {tree}\nauthor nobody\ncommitter nobody\n\n{number}\n");
            labels.insert("bad", env.hash(&["-t", "commit", "--literally"], bad.as_bytes()));
        }
        for (name, label) in pairs(case.seeds, '=') {
            let command =
                format!("{} {} {}", labels["0"], labels[label], full_ref_name(number, name));
            env.seed(&command);
        }
        let mut commands = Vec::new();
        let mut names = Vec::new();
        let mut wanted = Vec::new();
        for command in case.commands.split(';').filter(|command| !command.is_empty()) {
            let mut fields = command.splitn(3, ' ');
            let old = fields.next().expect("missing old value");
            let new = fields.next().expect("missing new value");
            let name = full_ref_name(number, fields.next().expect("missing ref name"));
            if ["N", "P", "S", "bad"].contains(&new) {
                wanted.push(labels[new].clone());
            }
            commands.push(format!("{} {} {name}", labels[old], labels[new]));
            names.push(name);
        }
        let body = match case.pack {
            Pack::Raw(body) => body(&labels),
            _ => [
                wire::commands(&commands, case.capabilities),
                env.pack(case.pack, &wanted, &labels),
            ]
            .concat(),
        };
        Self { case, names, body }
    }
}

fn pairs(
    text: &'static str,
    separator: char,
) -> impl Iterator<Item = (&'static str, &'static str)> {
    text.split(',').filter_map(move |pair| pair.split_once(separator))
}

/// Expands a name into the case's own ref namespace. Names that start with `!` are used literally.
fn full_ref_name(number: usize, name: &str) -> String {
    match (name.strip_prefix('!'), name.strip_prefix("tag:")) {
        (Some(name), _) => name.replace('#', &number.to_string()),
        (None, Some(tag)) => format!("refs/tags/c{number}/{tag}"),
        (None, None) => format!("refs/heads/c{number}/{name}"),
    }
}

impl ConformanceEnv {
    fn new(up: &LocalFleet) -> Self {
        let source = up.sources().join("thing");
        std::fs::create_dir_all(&source).expect("create directory");
        git(&source, &["init", "-q", "-b", "main"]);
        let empty_pack = git_with_input(&source, &["pack-objects", "--stdout", "-q"], b"");
        let mut env = Self {
            source,
            stock: up.directory.path().join("plain.git"),
            url: String::new(),
            known: BTreeMap::new(),
            empty_pack,
        };
        env.known.insert("0", "0".repeat(40));
        env.known.insert("gone", "de".repeat(20));
        let mut parent = String::new();
        for label in ["A", "B", "C"] {
            parent = env.commit(&parent, label);
            env.known.insert(label, parent.clone());
        }
        let a = env.known["A"].clone();
        let b = env.known["B"].clone();
        let c = env.known["C"].clone();
        for (name, value) in [("refs/heads/main", &c), ("refs/heads/other", &env.commit(&a, "D"))] {
            git(&env.source, &["update-ref", name, value]);
        }
        git(&env.source, &["tag", "-a", "-m", "a tag", "v0", &b]);
        for (label, what) in [("T", "v0"), ("tree", "main^{tree}"), ("blob", "main:file")] {
            let found = git(&env.source, &["rev-parse", what]);
            env.known.insert(label, found);
        }
        up.run_ok(&["repo", "import", env.source.to_str().expect("text")]);
        env.url = clone_url(up, "thing");
        let from = env.source.to_str().expect("text");
        let to = env.stock.to_str().expect("text");
        git(&env.source, &["clone", "-q", "--bare", from, to]);
        let settings = [
            "receive.fsckObjects=true",
            "receive.advertisePushOptions=true",
            "receive.autogc=false",
        ];
        for setting in settings {
            let (key, value) = setting.split_once('=').expect("expected key=value");
            git(&env.stock, &["config", key, value]);
        }
        env
    }

    /// Creates a commit with a unique file.
    fn commit(&self, parent: &str, text: &str) -> String {
        let blob = self.hash(&["-t", "blob"], text.as_bytes());
        let tree =
            self.git_with_input(&["mktree"], format!("100644 blob {blob}\tfile\n").as_bytes());
        let mut arguments = vec!["commit-tree", &tree, "-m", text];
        if !parent.is_empty() {
            arguments.extend(["-p", parent]);
        }
        git(&self.source, &arguments)
    }

    fn hash(&self, options: &[&str], text: &[u8]) -> String {
        self.git_with_input(&[&["hash-object", "-w", "--stdin"], options].concat(), text)
    }

    fn git_with_input(&self, arguments: &[&str], input: &[u8]) -> String {
        let output = try_git(&self.source, arguments, input);
        assert!(output.status.success(), "git {arguments:?}: {output:?}");
        String::from_utf8(output.stdout).expect("text").trim().to_owned()
    }

    /// Creates a ref in both repositories before the push under test, without sending objects.
    fn seed(&self, command: &str) {
        let mut body = wire::commands(&[command.to_owned()], "report-status");
        body.extend_from_slice(&self.empty_pack);
        let name = command.rsplit(' ').next().expect("missing ref name");
        let expected = self.receive(&body);
        let actual = wire::post(&self.url, &body);
        for (server, response) in [("git", expected), ("router", actual)] {
            let report = PushReport::read(&response, false);
            assert!(
                report.rejection(name).is_none() && report.unpack.is_some(),
                "{server}: {command}: {report:?}"
            );
        }
    }

    fn pack(
        &self,
        pack: Pack,
        wanted: &[String],
        labels: &BTreeMap<&'static str, String>,
    ) -> Vec<u8> {
        let pack_objects = |options: &[&str], input: &str| {
            let output = try_git(
                &self.source,
                &[&["pack-objects", "--stdout", "-q"], options].concat(),
                input.as_bytes(),
            );
            assert!(output.status.success(), "{output:?}");
            output.stdout
        };
        let all = wanted.iter().fold(String::new(), |all, oid| all + oid + "\n");
        let thin = || pack_objects(&["--revs", "--thin"], &format!("{all}^{}\n", labels["C"]));
        match pack {
            Pack::Thin => thin(),
            Pack::FullHistory => pack_objects(&["--revs"], &all),
            Pack::Empty => self.empty_pack.clone(),
            Pack::Nothing | Pack::Raw(_) => Vec::new(),
            Pack::Truncated => {
                let mut bytes = thin();
                bytes.truncate(bytes.len() - 25);
                bytes
            }
            Pack::Flipped => {
                let mut bytes = thin();
                let middle = bytes.len() / 2;
                bytes[middle] ^= 0x55;
                bytes
            }
            Pack::Garbage => b"this is no pack".to_vec(),
            Pack::CommitsOnly => pack_objects(&[], &all),
            Pack::ParentMissing => pack_objects(&["--revs"], &format!("{all}^{}\n", labels["N"])),
            Pack::ExtraObjects => pack_objects(&["--revs"], &format!("{all}{}\n", labels["S"])),
        }
    }

    /// Sends a push to stock `git receive-pack`.
    fn receive(&self, body: &[u8]) -> Vec<u8> {
        let plain = self.stock.to_str().expect("text");
        try_git(&self.stock, &["receive-pack", "--stateless-rpc", plain], body).stdout
    }

    fn push_to_stock(&self, prepared: &EncodedPush) -> PushReport {
        PushReport::read(
            &self.receive(&prepared.body),
            prepared.case.capabilities.contains("side-band"),
        )
    }

    fn push_to_router(&self, prepared: &EncodedPush) -> PushReport {
        PushReport::read(
            &wire::post(&self.url, &prepared.body),
            prepared.case.capabilities.contains("side-band"),
        )
    }

    fn references(&self, from: &Path) -> String {
        git(&self.source, &["ls-remote", from.to_str().expect("text")])
    }
}

/// Runs Git, which may fail.
fn try_git(directory: &Path, arguments: &[&str], input: &[u8]) -> Output {
    output_with_input(git_command(directory).args(arguments), input)
}

/// Encodes a push's first command with capabilities, for building malformed requests.
pub fn first_command(labels: &BTreeMap<&'static str, String>, name: &str) -> Vec<u8> {
    packet(format!("{} {} {name}\0report-status", labels["0"], labels["B"]).as_bytes())
}

//! Everything that reads what others write is given nonsense: it may refuse it, and neither panics nor hangs.
//!
//! Inputs are good ones that chance has changed: those that the project ships, and those in `tests/corpora/READER/`, where an
//! input that once did harm is kept. Two seconds each, or `TRUED_TEST_FUZZ` seconds.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test may end so")]

use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};
use trued::model::chance::Chance;
use trued::model::fleet::ObjectFormat;
use trued::router::push::commands::{self, Bounds};
use trued::router::push::pktline::Incoming;

/// No reader may think longer about anything: they all take microseconds.
const LONGEST: Duration = Duration::from_secs(10);
const LARGEST: usize = 16 * 1024;
/// What readers look for.
const WORDS: [&str; 24] = [
    "0000",
    "0004",
    "ffff",
    "\0",
    "\n",
    "-- ",
    ":",
    "\"",
    "'",
    "$$",
    "/*",
    "*/",
    "[[",
    "{",
    "null",
    "-1",
    "1e309",
    "9223372036854775808",
    "\u{feff}",
    "ä",
    "refs/heads/",
    " report-status side-band-64k",
    "SELECT",
    ";",
];

/// Files of a directory, whatever they are called.
fn files(directory: &str) -> Vec<Vec<u8>> {
    let entries = std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(directory));
    let mut paths: Vec<_> = entries.into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths.iter().filter_map(|path| std::fs::read(path).ok()).collect()
}

fn number(chance: &Chance, bound: usize) -> usize {
    usize::try_from(chance.next() % bound.max(1) as u64).unwrap()
}

/// One to eight changes, each of which leaves most of it as it was.
fn changed(seeds: &[Vec<u8>], chance: &Chance) -> Vec<u8> {
    let mut input = seeds[number(chance, seeds.len())].clone();
    for _ in 0..=number(chance, 8) {
        let at = number(chance, input.len() + 1);
        let until = at + number(chance, (input.len() - at).min(64) + 1);
        match number(chance, 7) {
            0 if at < input.len() => input[at] ^= 1 << number(chance, 8),
            1 if at < input.len() => input[at] = chance.next().to_le_bytes()[0],
            2 => drop(input.drain(at..until)),
            3 => input.truncate(at),
            4 => {
                let piece = input[at..until].to_vec();
                input.splice(at..at, piece);
            }
            5 => drop(input.splice(at..at, WORDS[number(chance, WORDS.len())].bytes())),
            _ => {
                let other = &seeds[number(chance, seeds.len())];
                let from = number(chance, other.len() + 1);
                let piece = other[from..(from + 200).min(other.len())].to_vec();
                input.splice(at..until, piece);
            }
        }
    }
    input.truncate(LARGEST);
    input
}

/// Gives a reader what is kept, then changed inputs until its time is over. It says whether it took one: where it takes none,
/// nothing behind its first check is tried.
#[allow(clippy::disallowed_methods, reason = "a thread that is given up where it hangs: the test fails then")]
fn read_nonsense(reader: &str, shipped: &[&str], read: fn(&[u8]) -> bool) {
    let mut seeds = files(&format!("tests/corpora/{reader}"));
    for directory in shipped {
        seeds.extend(files(directory));
    }
    assert!(!seeds.is_empty(), "nothing to begin with");
    let seconds = std::env::var("TRUED_TEST_FUZZ").ok().and_then(|text| text.parse().ok()).unwrap_or(2);
    let seed = trued::clock::now().unsigned_abs();
    let now = Arc::new(Mutex::new((Vec::new(), Instant::now())));
    let (done, ended) = mpsc::channel();
    let current = Arc::clone(&now);
    std::thread::spawn(move || {
        let (chance, began, mut count) = (Chance::new(seed), Instant::now(), 0_u64);
        let (mut kept, mut taken) = (seeds.clone().into_iter(), 0_u64);
        while !kept.as_slice().is_empty() || began.elapsed() < Duration::from_secs(seconds) {
            let input = kept.next().unwrap_or_else(|| changed(&seeds, &chance));
            *current.lock().unwrap() = (input.clone(), Instant::now());
            let Ok(is_taken) = std::panic::catch_unwind(AssertUnwindSafe(|| read(&input))) else {
                let _ = done.send(Err(input));
                return;
            };
            taken += u64::from(is_taken);
            count += 1;
        }
        let _ = done.send(Ok((count, taken)));
    });
    loop {
        match ended.recv_timeout(Duration::from_secs(1)) {
            Ok(Ok((_, 0))) => panic!("{reader} takes nothing: its corpus needs a good input"),
            Ok(Ok((count, taken))) => return println!("{reader}: {count} inputs, {taken} taken"),
            Ok(Err(input)) => panic!("{reader} panics: keep b\"{}\"", input.escape_ascii()),
            Err(mpsc::RecvTimeoutError::Disconnected) => panic!("{reader}: its thread is gone"),
            Err(mpsc::RecvTimeoutError::Timeout) => {
                let (input, since) = now.lock().unwrap().clone();
                assert!(since.elapsed() < LONGEST, "{reader} hangs: keep b\"{}\"", input.escape_ascii());
            }
        }
    }
}

#[test]
fn goal_files() {
    read_nonsense("goals", &["goals"], |input| {
        let text = String::from_utf8_lossy(input);
        // A goal in a file of another name is refused before its query is read.
        let name = text.lines().find_map(|line| line.strip_prefix("-- goal:")).unwrap_or("probe");
        let file = format!("{}.sql", name.trim());
        [trued::goal::Engine::Sqlite, trued::goal::Engine::Postgres]
            .map(|engine| trued::goal::Goal::parse(Path::new(&file), &text, engine).is_ok())
            .contains(&true)
    });
}

#[test]
fn fixtures_of_goals() {
    read_nonsense("fixtures", &["goals/tests"], |input| {
        trued::goal::fixture::Fixture::parse(Path::new("probe.toml"), &String::from_utf8_lossy(input)).is_ok()
    });
}

#[test]
fn repair_files() {
    read_nonsense("repairs", &["repairs"], |input| {
        trued::repair::Repair::parse("probe", "probe.toml", &String::from_utf8_lossy(input)).is_ok()
    });
}

#[test]
fn configuration() {
    read_nonsense("configuration", &["config"], |input| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), input).unwrap();
        let layers =
            trued::config::Layers::load(Path::new("/nowhere"), Some(file.path()), std::iter::empty());
        layers.and_then(|layers| trued::config::Config::from_layers(&layers)).is_ok()
    });
}

// The first byte says how the body is cut: packets may end anywhere.
#[test]
fn command_lists_of_pushes_and_their_packets() {
    read_nonsense("pushes", &[], |input| {
        let Some((size, input)) = input.split_first() else { return false };
        let (size, mut taken) = (usize::from(*size) + 1, false);
        let bounds = Bounds { commands: 20, bytes: 4_000 };
        for format in [ObjectFormat::Sha1, ObjectFormat::Sha256] {
            let pieces: Vec<_> =
                input.chunks(size).map(|piece| Ok(bytes::Bytes::copy_from_slice(piece))).collect();
            let body = futures::stream::iter(pieces);
            let mut body = Incoming::new(Box::pin(body));
            let heard = futures::executor::block_on(commands::read(&mut body, format, bounds));
            taken |= matches!(heard, Ok(commands::Heard::Push(_)));
        }
        taken
    });
}

#[test]
fn grants_and_receipts() {
    read_nonsense("grants", &[], |input| {
        use base64::Engine as _;
        use base64::engine::general_purpose::URL_SAFE_NO_PAD;
        use ed25519_dalek::{Signer as _, SigningKey};
        use trued::model::grant::{Grant, SignedReceipt};
        // Signed by a part that is known, so that what stands behind the signature is reached.
        let key = SigningKey::from_bytes(&[7; 32]);
        let payload = URL_SAFE_NO_PAD.encode(input);
        let signature = URL_SAFE_NO_PAD.encode(key.sign(payload.as_bytes()).to_bytes());
        let mut taken = false;
        for text in [format!("{payload}.{signature}"), String::from_utf8_lossy(input).into_owned()] {
            taken |= Grant::open(&text, |_| Some(key.verifying_key())).is_ok();
            taken |= SignedReceipt(text).open(|_| Some(key.verifying_key())).is_ok();
        }
        taken
    });
}

#[test]
fn pages_that_agents_send() {
    read_nonsense("pages", &[], |input| {
        serde_json::from_slice::<trued::model::wire::InventoryPage>(input).is_ok()
            || serde_json::from_slice::<trued::model::wire::Status>(input).is_ok()
            || serde_json::from_slice::<trued::model::contents::ContentsPage>(input).is_ok()
            || trued::model::push::Listing::parse(input, ObjectFormat::Sha1).is_ok()
    });
}

//! Fuzzes every parser of external input. A parser may reject input but must not panic or hang.
//!
//! Inputs are random mutations of the project's own files and of `tests/corpora/PARSER/`, which
//! also stores regression inputs. Each parser runs for two seconds, or for `TRUED_TEST_FUZZ`
//! seconds.

use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};
use trued_git::pktline::PktLineReader;
use trued_model::fleet::ObjectFormat;
use trued_model::rng::Rng;
use trued_replication::push::commands::{self, RequestLimits};

/// A parser that takes longer than this has hung. Parsing normally takes microseconds.
const HANG_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_INPUT_BYTES: usize = 16 * 1024;
/// Tokens that are significant to the parsers.
const DICTIONARY: [&str; 24] = [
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

/// Reads every file in a directory.
fn files(directory: &str) -> Vec<Vec<u8>> {
    let entries = std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(directory));
    let mut paths: Vec<_> =
        entries.into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths.iter().filter_map(|path| std::fs::read(path).ok()).collect()
}

fn random_below(rng: &Rng, bound: usize) -> usize {
    usize::try_from(rng.next() % bound.max(1) as u64).unwrap()
}

/// Applies one to eight small mutations to a random seed input.
fn mutate(seeds: &[Vec<u8>], rng: &Rng) -> Vec<u8> {
    let mut input = seeds[random_below(rng, seeds.len())].clone();
    for _ in 0..=random_below(rng, 8) {
        let at = random_below(rng, input.len() + 1);
        let until = at + random_below(rng, (input.len() - at).min(64) + 1);
        match random_below(rng, 7) {
            0 if at < input.len() => input[at] ^= 1 << random_below(rng, 8),
            1 if at < input.len() => input[at] = rng.next().to_le_bytes()[0],
            2 => drop(input.drain(at..until)),
            3 => input.truncate(at),
            4 => {
                let piece = input[at..until].to_vec();
                input.splice(at..at, piece);
            }
            5 => {
                drop(input.splice(at..at, DICTIONARY[random_below(rng, DICTIONARY.len())].bytes()));
            }
            _ => {
                let other = &seeds[random_below(rng, seeds.len())];
                let from = random_below(rng, other.len() + 1);
                let piece = other[from..(from + 200).min(other.len())].to_vec();
                input.splice(at..until, piece);
            }
        }
    }
    input.truncate(MAX_INPUT_BYTES);
    input
}

/// Runs a parser on its corpus, then on mutated inputs until time runs out. `read` returns whether
/// it accepted the input; if it accepts none, only its first check was exercised and the test
/// fails.
#[allow(clippy::disallowed_methods, reason = "a hung thread is abandoned and the test fails")]
fn fuzz(parser: &str, seed_dirs: &[&str], read: fn(&[u8]) -> bool) {
    let mut seeds = files(&format!("tests/corpora/{parser}"));
    for directory in seed_dirs {
        seeds.extend(files(directory));
    }
    assert!(!seeds.is_empty(), "the corpus is empty");
    let seconds =
        std::env::var("TRUED_TEST_FUZZ").ok().and_then(|text| text.parse().ok()).unwrap_or(2);
    let seed = trued_runtime::clock::now().as_millis().unsigned_abs();
    let in_progress = Arc::new(Mutex::new((Vec::new(), Instant::now())));
    let (done, results) = mpsc::channel();
    let current = Arc::clone(&in_progress);
    std::thread::spawn(move || {
        let rng = Rng::new(seed);
        let started = Instant::now();
        let mut count = 0_u64;
        let mut corpus = seeds.clone().into_iter();
        let mut accepted = 0_u64;
        while !corpus.as_slice().is_empty() || started.elapsed() < Duration::from_secs(seconds) {
            let input = corpus.next().unwrap_or_else(|| mutate(&seeds, &rng));
            *current.lock().unwrap() = (input.clone(), Instant::now());
            let Ok(is_accepted) = std::panic::catch_unwind(AssertUnwindSafe(|| read(&input)))
            else {
                let _ = done.send(Err(input));
                return;
            };
            accepted += u64::from(is_accepted);
            count += 1;
        }
        let _ = done.send(Ok((count, accepted)));
    });
    loop {
        match results.recv_timeout(Duration::from_secs(1)) {
            Ok(Ok((_, 0))) => panic!("{parser} accepted no input: add a valid one to its corpus"),
            Ok(Ok((count, accepted))) => {
                return println!("{parser}: {count} inputs, {accepted} accepted");
            }
            Ok(Err(input)) => {
                panic!("{parser} panicked: add b\"{}\" to its corpus", input.escape_ascii())
            }
            Err(mpsc::RecvTimeoutError::Disconnected) => {
                panic!("{parser}: the fuzzing thread exited")
            }
            Err(mpsc::RecvTimeoutError::Timeout) => {
                let (input, since) = in_progress.lock().unwrap().clone();
                assert!(
                    since.elapsed() < HANG_TIMEOUT,
                    "{parser} hung: add b\"{}\" to its corpus",
                    input.escape_ascii()
                );
            }
        }
    }
}

#[test]
fn goal_files() {
    fuzz("goals", &["goals"], |input| {
        let text = String::from_utf8_lossy(input);
        [trued_goals::SqlEngine::Sqlite, trued_goals::SqlEngine::Postgres]
            .map(|engine| trued_goals::Goal::parse(Path::new("probe.sql"), &text, engine).is_ok())
            .contains(&true)
    });
}

#[test]
fn goal_fixtures() {
    fuzz("fixtures", &["goals/tests"], |input| {
        trued_goals::fixture::Fixture::parse(
            Path::new("probe.toml"),
            &String::from_utf8_lossy(input),
        )
        .is_ok()
    });
}

#[test]
fn repair_files() {
    fuzz("repairs", &["repairs"], |input| {
        trued_planner::Repair::parse("probe", "probe.toml", &String::from_utf8_lossy(input)).is_ok()
    });
}

#[test]
fn configuration() {
    fuzz("configuration", &["config"], |input| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), input).unwrap();
        let layers = trued_config::ConfigLayers::load(
            Path::new("/nowhere"),
            Some(file.path()),
            std::iter::empty(),
        );
        layers.and_then(|layers| trued_config::Config::from_layers(&layers)).is_ok()
    });
}

// The first byte sets the chunk size, because a chunk can end anywhere in a packet.
#[test]
fn push_command_lists() {
    fuzz("pushes", &[], |input| {
        let Some((size, input)) = input.split_first() else { return false };
        let size = usize::from(*size) + 1;
        let mut accepted = false;
        let bounds = RequestLimits { commands: 20, bytes: 4_000 };
        for format in [ObjectFormat::Sha1, ObjectFormat::Sha256] {
            let pieces: Vec<_> =
                input.chunks(size).map(|piece| Ok(bytes::Bytes::copy_from_slice(piece))).collect();
            let body = futures::stream::iter(pieces);
            let mut body = PktLineReader::new(Box::pin(body));
            let mut memory = trued_runtime::memory::Account::default().empty();
            let parsing = commands::read(&mut body, format, bounds, &mut memory);
            let parsed = futures::executor::block_on(parsing);
            accepted |= matches!(parsed, Ok(commands::ParsedRequest::Push(_)));
        }
        accepted
    });
}

#[test]
fn grants() {
    fuzz("grants", &[], |input| {
        use base64::Engine as _;
        use base64::engine::general_purpose::URL_SAFE_NO_PAD;
        use ed25519_dalek::{Signer as _, SigningKey};
        use trued_model::grant::Grant;
        // Sign with a trusted key to exercise the code after signature verification.
        let key = SigningKey::from_bytes(&[7; 32]);
        let payload = URL_SAFE_NO_PAD.encode(input);
        let signature = URL_SAFE_NO_PAD.encode(key.sign(payload.as_bytes()).to_bytes());
        let mut accepted = false;
        for text in [format!("{payload}.{signature}"), String::from_utf8_lossy(input).into_owned()]
        {
            accepted |= Grant::verify(&text, |_| vec![(&key).into()]).is_ok();
        }
        accepted
    });
}

#[test]
fn agent_responses() {
    fuzz("pages", &[], |input| {
        serde_json::from_slice::<trued_model::wire::InventoryPage>(input).is_ok()
            || serde_json::from_slice::<trued_model::wire::AgentStatus>(input).is_ok()
            || serde_json::from_slice::<trued_model::wire::ContentsPage>(input).is_ok()
            || trued_model::push::RefListing::parse(input, ObjectFormat::Sha1).is_ok()
    });
}

//! The API as others meet it: tried by its own document, asked about words that would be more than words, and telling
//! a webhook.

use crate::support::process::trued;
use crate::support::up::Up;
use crate::support::{secs, until};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use std::ffi::OsString;
use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// What is held of every answer: no 5xx, none that the document does not have, and none to whoever shows no token.
const CHECKS: &str = "not_a_server_error,status_code_conformance,content_type_conformance,\
                      response_headers_conformance,response_schema_conformance,ignored_auth,unsupported_method";

/// Schemathesis from `PyPI`, on PATH or where `TRUED_TEST_SCHEMATHESIS` says, tries every route with what its schema
/// allows and with what it does not. `TRUED_TEST_FUZZ_SECONDS`: for how long.
#[test]
fn whatever_the_document_allows_is_answered_as_it_says() {
    let program =
        std::env::var_os("TRUED_TEST_SCHEMATHESIS").unwrap_or_else(|| OsString::from("schemathesis"));
    let Ok(seconds) = std::env::var("TRUED_TEST_FUZZ_SECONDS") else {
        return eprintln!("skipped: it takes minutes, and TRUED_TEST_FUZZ_SECONDS is not set");
    };
    let place = tempfile::tempdir().expect("a directory");
    let settings = place.path().join("trued.toml");
    std::fs::write(&settings, "[http]\nloopback = \"token\"\n").expect("written");
    let up = Up::start(&["--config", settings.to_str().expect("text")]);
    let database = format!("sqlite:{}", up.data().join("trued.db").display());
    let token = up.done(&["token", "create", "tester", "--role", "admin", "--database-url", &database]);
    let output = Command::new(program)
        .current_dir(place.path())
        .args(["run", &format!("{}/api/openapi.json", url(&up))])
        .args(["--header", &format!("Authorization: Bearer {}", token.trim())])
        .args(["--checks", CHECKS, "--phases", "coverage,fuzzing", "--max-examples", "20", "--no-shrink"])
        // It would withdraw its own token; and 503 is what /healthz is to say of a fleet that was treated so.
        .args(["--exclude-path-regex", "revoke|healthz", "--continue-on-failure", "--max-time", &seconds])
        .output()
        .expect("schemathesis runs");
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{said}\n{}", String::from_utf8_lossy(&output.stderr));
    println!("{said}");
    assert!(said.contains("Test cases:") && !said.contains("No tests were run"), "the time was too short");
}

fn url(up: &Up) -> String {
    let file = std::fs::read_to_string(up.data().join("up.json")).expect("it runs");
    let up: Value = serde_json::from_str(&file).expect("JSON");
    up["url"].as_str().expect("an address").to_owned()
}

/// A name that would be a call in a chat, a picture in a browser, and a formula in a spreadsheet.
const NAME: &str = "=<!channel> <img src=x onerror=alert(1)>";

/// A goal whose reasons have markup, codes that clear a terminal, lines of their own, and a megabyte.
const NASTY: &str = "-- goal: nasty\n-- summary: Nothing is <b>nasty</b>.\n-- subject: replica\n-- repair: verify\n\
    -- population: replicas\n\
    SELECT p.repository_id, p.fileserver_id, '<script>alert(2)</script>' || char(27) || '[2J' || char(10)\n\
           || 'FORGED 1' || char(13) || replace(hex(zeroblob(524288)), '0', 'm') AS reason\n\
      FROM replicas p JOIN repositories r ON r.id = p.repository_id WHERE r.name LIKE '%channel%'\n";

/// A repair whose program says a megabyte, and then what would be a line of its own, run, and clear a terminal.
const SHOUT: &str = "summary = \"Shouts.\"\nsubject = \"key\"\nexec = [\"/bin/sh\", \"-c\", '''\
    cat > /dev/null; head -c 1048576 /dev/zero | tr '\\0' m >&2; \
    printf '\\nFORGED 2\\r<script>alert(3)</script>\\033[2J' >&2; exit 1''']\n\n[throttle]";

/// Its goal, about a key that is no better.
const LOUD: &str = "-- goal: loud\n-- summary: Nothing is <b>loud</b>.\n-- subject: key\n-- repair: shout\n\
    -- population: repositories\n\
    SELECT '<img src=x onerror=alert(4)>' || char(27) || '[2J' || char(10) || 'FORGED 0' AS key\n";

#[test]
fn names_reasons_and_what_programs_say_are_no_more_than_words_everywhere() {
    let place = tempfile::tempdir().expect("a directory");
    let hook = TcpListener::bind("127.0.0.1:0").expect("a port");
    let key = place.path().join("key");
    std::fs::write(&key, "s3cret\n").expect("written");
    let settings = place.path().join("trued.toml");
    let text = format!(
        "[webhooks.chat]\nurl = \"http://{}/\"\nsecret_file = \"{}\"\nevents = \"finding-opened\"\n",
        hook.local_addr().expect("an address"),
        key.display()
    );
    std::fs::write(&settings, text).expect("written");
    let up = Up::start(&["--config", settings.to_str().expect("text")]);
    std::fs::write(up.data().join("goals/nasty.sql"), NASTY).expect("written");
    until("the goal runs", secs(60), || {
        let goals = up.json(&["goal", "list"]);
        let mut all = goals["goals"].as_array().into_iter().flatten();
        if all.any(|goal| goal["name"] == "nasty" && goal["finished_at"].is_i64()) {
            Ok(())
        } else {
            Err(goals.to_string())
        }
    });
    // Whoever tells webhooks begins with what happens next: one more repository, until that was told.
    let (first, refused) = (1..20)
        .find_map(|number| {
            up.done(&["repo", "create", &format!("{NAME}{number}")]);
            up.run(&["goal", "evaluate", "nasty"]);
            Some((number, delivery(&hook, secs(5), "500 No")?))
        })
        .expect("a webhook is told");
    let taken = delivery(&hook, secs(30), "204 Yes").expect("it is tried again");
    assert_eq!(taken.body["id"], refused.body["id"], "the same event");
    let text = taken.body["text"].as_str().expect("a sentence");
    assert!(text.contains("‹!channel›") && !text.contains(['<', '\n', '\u{1b}']), "{text}");

    let name = format!("{NAME}{first}");
    let id = up.json(&["backlog", "--goal", "nasty"])["findings"][0]["id"].to_string();
    let why = "<script>alert(5)</script>\u{1b}[2J\nFORGED 3";
    up.done(&["repo", "set-replicas", &name, "2", "--reason", why]);
    let loud = loud(&up);
    commands_are_inert(&up, &name, [&id, &loud]);
    answers_are_inert(&up, &name, [&id, &loud]);
    let made = up.done(&["token", "create", "ann", "--role", "viewer"]);
    log_is_inert(&up);
    log_has_no_secret(&up, ["s3cret", &hook.local_addr().expect("an address").to_string(), made.trim()]);
    metrics_are_good(&up.metrics());
}

/// Has the program shout, and returns the number of its finding.
fn loud(up: &Up) -> String {
    let repairs = up.data().join("repairs");
    let limits = std::fs::read_to_string(repairs.join("verify.toml")).expect("a shipped repair");
    let (_, limits) = limits.split_once("[throttle]").expect("its limits");
    std::fs::write(repairs.join("shout.toml"), format!("{SHOUT}{limits}")).expect("written");
    std::fs::write(up.data().join("goals/loud.sql"), LOUD).expect("written");
    let mut id = String::new();
    until("the program was run", secs(90), || {
        let backlog = up.json(&["backlog"]);
        let mut all = backlog["findings"].as_array().into_iter().flatten();
        let tried = all.find(|one| one["goal"] == "loud" && one["tries"].as_i64() > Some(0));
        id = tried.ok_or_else(|| backlog.to_string())?["id"].to_string();
        Ok(())
    });
    id
}

fn commands_are_inert(up: &Up, name: &str, [id, loud]: [&str; 2]) {
    let asked: [&[&str]; 11] = [
        &["backlog"],
        &["backlog", "-o", "wide"],
        &["backlog", "-o", "csv"],
        &["backlog", "show", id],
        &["backlog", "show", loud],
        &["audit"],
        &["why", name],
        &["repo", "list"],
        &["repo", "show", name],
        &["goal", "run", "nasty"],
        &["status"],
    ];
    for words in asked {
        let output = up.run(words);
        let said = String::from_utf8(output.stdout).expect("text");
        let wrong = String::from_utf8_lossy(&output.stderr);
        assert!(!said.is_empty() && said.len() < 100_000, "trued {words:?}: {} bytes, {wrong}", said.len());
        assert!(!said.contains(|sign: char| sign.is_control() && sign != '\n'), "trued {words:?}: {said}");
        // A cell of a spreadsheet may have lines.
        assert!(
            words.contains(&"csv") || !said.lines().any(|line| line.trim_start().starts_with("FORGED")),
            "trued {words:?}: {said}"
        );
        assert!(words.last() != Some(&loud) || said.contains("FORGED 2"), "what it said is told: {said}");
    }
}

/// Whether nothing in it acts on a terminal, and nobody has to read a megabyte.
fn is_inert(text: &str) -> bool {
    text.len() < 200_000 && !text.contains(|sign: char| sign.is_control() && sign != '\n')
}

/// Pages have markup as text; the API's answers are JSON, and no browser takes them for anything else.
fn answers_are_inert(up: &Up, name: &str, ids: [&str; 2]) {
    let name = utf8_percent_encode(name, NON_ALPHANUMERIC);
    let both = ["/backlog", "/goals", "/repositories"].map(str::to_owned).into_iter();
    let both = both.chain(ids.map(|id| format!("/backlog/{id}"))).chain([format!("/repositories/{name}")]);
    let both: Vec<_> = both.collect();
    let pages = ["/", "/fleet", "/goals/nasty", "/goals/loud", "/attempts", "/audit"].map(str::to_owned);
    for path in pages.iter().chain(&both) {
        let page = up.get(path);
        let (head, body) = page.split_once("\r\n\r\n").expect("a body");
        assert!(head.starts_with("HTTP/1.1 200") && is_inert(body), "{path}: {page}");
        for markup in ["<img src=x", "<script>alert", "<!channel", "<b>nasty", "<b>loud"] {
            assert!(!body.contains(markup), "{path} has {markup}: {body}");
        }
    }
    let answers = ["/status", "/audit", "/attempts/ended"].map(str::to_owned);
    let why = format!("/why?subject={name}");
    for path in answers.iter().chain(&both).chain([&why]) {
        let answer = up.get(&format!("/api/v1{path}"));
        let (head, body) = answer.split_once("\r\n\r\n").expect("a body");
        assert!(head.starts_with("HTTP/1.1 200") && is_inert(body), "{path}: {answer}");
        assert!(head.contains("application/json") && head.contains("nosniff"), "{path}: {head}");
        assert!(serde_json::from_str::<Value>(body).is_ok(), "{path}: {body}");
    }
}

/// What `up` prints for people and programs has a line for what was said, and no more than one.
fn log_is_inert(up: &Up) {
    until("the log tells of the program", secs(30), || {
        let log = up.said();
        if log.contains("FORGED 2") { Ok(()) } else { Err(log) }
    });
    let log = up.said();
    assert!(is_inert(&log) && !log.lines().any(|line| line.trim_start().starts_with("FORGED")), "{log}");
}

/// A webhook's address is a secret as well as its key.
fn log_has_no_secret(up: &Up, secrets: [&str; 3]) {
    let log = up.said();
    for secret in secrets {
        assert!(!secret.is_empty() && !log.contains(secret), "the log has {secret}: {log}");
    }
}

/// What a webhook got.
struct Delivery {
    body: Value,
}

/// Takes one delivery, holds its signature against the key, and answers it; none came in this time.
fn delivery(hook: &TcpListener, within: Duration, answer: &str) -> Option<Delivery> {
    hook.set_nonblocking(true).expect("it may be asked");
    let until = Instant::now() + within;
    let mut stream = loop {
        match hook.accept() {
            Ok((stream, _)) => break stream,
            Err(error) if error.kind() == ErrorKind::WouldBlock && Instant::now() < until => {
                std::thread::sleep(Duration::from_millis(20));
            }
            Err(_) => return None,
        }
    };
    stream.set_nonblocking(false).expect("it waits");
    let mut reader = BufReader::new(stream.try_clone().expect("a reader"));
    let (mut signed, mut length) = (String::new(), 0);
    loop {
        let mut line = String::new();
        reader.read_line(&mut line).expect("a head");
        let line = line.trim_end();
        if line.is_empty() {
            break;
        }
        let (name, value) = line.split_once(": ").unwrap_or_default();
        match name.to_ascii_lowercase().as_str() {
            "trued-signature" => value.clone_into(&mut signed),
            "content-length" => length = value.parse().expect("a number"),
            _ => {}
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).expect("a body");
    write!(stream, "HTTP/1.1 {answer}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").expect("answered");
    let seconds =
        signed.trim_start_matches("t=").split(',').next().expect("a moment").parse().expect("seconds");
    assert_eq!(signed, trued::webhook::signature(b"s3cret", seconds, &body));
    assert!(length < 100_000, "an event has {length} bytes");
    Some(Delivery { body: serde_json::from_slice(&body).expect("JSON") })
}

/// A scrape of a fleet that works, as `promtool` sees it where it is installed.
fn metrics_are_good(scraped: &str) {
    let (_, text) = scraped.split_once("\r\n\r\n").expect("a body");
    assert!(text.contains("trued_goal_findings{goal=\"nasty\"}") && !text.contains("channel"), "{text}");
    let mut check = Command::new("promtool");
    check.args(["check", "metrics"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let Ok(mut check) = check.spawn() else { return eprintln!("skipped: promtool is not installed") };
    check.stdin.take().expect("its input").write_all(text.as_bytes()).expect("written");
    let output = check.wait_with_output().expect("it ends");
    let said = String::from_utf8_lossy(&output.stderr) + String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && said.trim().is_empty(), "{said}\n{text}");
}

#[test]
fn others_reach_the_api_by_tls_and_with_a_token_alone() {
    let directory = tempfile::tempdir().expect("a directory");
    let place = directory.path();
    let outside = outside();
    let names = outside.map_or_else(String::new, |address| format!(",IP:{address}"));
    crate::tls::certificates_for(place, &names);
    let data = place.join("data");
    let start = |settings: &Path| {
        let mut command = trued();
        command.arg("--config").arg(settings).args(["up", "--listen", "0.0.0.0:0", "--data"]).arg(&data);
        command
    };
    let settings = place.join("trued.toml");
    std::fs::write(&settings, "").expect("written");
    let refused = start(&settings).output().expect("it runs");
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(refused.status.code() == Some(2) && said.contains("needs http.certificate"), "{said}");

    let file = |name: &str| place.join(name).display().to_string();
    let text = format!(
        "[http]\ncertificate = \"{}\"\ncertificate_key = \"{}\"\n",
        file("server.pem"),
        file("server.key")
    );
    std::fs::write(&settings, text).expect("written");
    let mut up = crate::support::process::Process::start(&mut start(&settings));
    up.hears("ready: https://127.0.0.1:", secs(60));
    let ask = |words: &[&str], believes: &str, token: &str| {
        let mut command = trued();
        command.arg("--data").arg(&data).args(words).env("SSL_CERT_FILE", file(believes));
        let output = command.env("TRUED_TOKEN", token).output().expect("it runs");
        let said = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8_lossy(&said).into_owned())
    };
    assert_eq!(ask(&["part", "list"], "another.pem", "").0, Some(5), "another authority is not believed");
    let (code, said) = ask(&["part", "list"], "ca.pem", "");
    assert_eq!(code, Some(0), "whoever sits here needs no token: {said}");
    let Some(outside) = outside else { return eprintln!("skipped: this machine has no other address") };
    let up_file = std::fs::read_to_string(data.join("up.json")).expect("it runs");
    let known: Value = serde_json::from_str(&up_file).expect("JSON");
    let near = known["url"].as_str().expect("an address").to_owned();
    let url = near.replace("127.0.0.1", &outside.to_string());
    let list = ["part", "list", "--url", &url];
    let (code, said) = ask(&list, "ca.pem", "");
    assert!(code == Some(2) && said.contains("nobody knows who asks"), "{said}");
    let (_, made) = ask(&["token", "create", "ann", "--role", "viewer"], "ca.pem", "");
    let token = made.lines().next().expect("a token").to_owned();
    let (code, said) = ask(&list, "ca.pem", &token);
    assert_eq!(code, Some(0), "{said}");
    let (code, said) = ask(&["token", "list", "--url", &url], "ca.pem", &token);
    assert!(code == Some(2) && said.contains("has the role viewer"), "{said}");
}

/// An address of this machine that others could reach. Nothing is sent to find it.
fn outside() -> Option<std::net::IpAddr> {
    let socket = std::net::UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect("192.0.2.1:9").ok()?;
    let address = socket.local_addr().ok()?.ip();
    (!address.is_loopback() && !address.is_unspecified()).then_some(address)
}

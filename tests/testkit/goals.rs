//! Changes the goals of a running fleet, through the plan and its gate.

use super::process::expect_success;
use super::secs;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Output;
use trued_model::revision::RiskKind;

/// Returns the text of a built-in file, such as `repairs/trim.toml`.
pub fn builtin(path: &str) -> String {
    trued_revisions::builtin_files().remove(path).expect("no such built-in file")
}

/// Writes a file below `directory`, creating its parent.
pub fn write_file(directory: &Path, path: &str, text: &str) {
    let file = directory.join(path);
    std::fs::create_dir_all(file.parent().expect("no parent")).expect("create directory");
    std::fs::write(file, text).expect("write file");
}

/// Returns the number that a refusal asks to confirm.
fn requested_confirmation(refusal: &str) -> Option<u64> {
    refusal.split("--confirm ").skip(1).find_map(|rest| {
        rest.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
    })
}

/// Runs a command that must succeed, repeating it with the flags that a refusal asks for.
#[track_caller]
pub fn run_confirmed(arguments: &[&str], run: impl Fn(&[&str]) -> Output) -> String {
    let mut output = run(arguments);
    // The number can change between two runs while the fleet is working.
    for _ in 0..5 {
        let refusal = String::from_utf8_lossy(&output.stderr);
        let number = requested_confirmation(&refusal).map(|number| number.to_string());
        let mut flags: Vec<_> = number.iter().flat_map(|number| ["--confirm", number]).collect();
        for kind in RiskKind::ALL {
            if refusal.contains(&format!("--accept {kind}")) {
                flags.extend(["--accept", kind.as_str()]);
            }
        }
        if output.status.success() || flags.is_empty() {
            break;
        }
        output = run(&[arguments, &flags].concat());
    }
    expect_success(arguments, output, String::new)
}

/// The status code and body of an API response.
#[derive(Debug)]
pub struct ApiResponse {
    pub status: u16,
    pub body: Value,
}

/// Returns the number of the revision in force.
#[track_caller]
pub fn active_revision(url: &str) -> i64 {
    let listed = call(url, "GET", "/revisions", "").expect("list revisions");
    listed.body["revisions"][0]["number"].as_i64().expect("no revision")
}

/// Asks the API to apply `files`, given as path and text, on top of revision `base`, accepting
/// every risk. Returns `None` if no complete response arrives.
pub fn request_edit(url: &str, base: i64, files: &[(&str, &str)]) -> Option<ApiResponse> {
    let files: BTreeMap<_, _> = files.iter().copied().collect();
    let request = json!({
        "source": { "edit": files },
        "base": base,
        "accept": RiskKind::ALL,
        "reason": "a test",
        "dry_run": false,
    });
    call(url, "POST", "/revisions", &request.to_string())
}

fn call(url: &str, method: &str, path: &str, body: &str) -> Option<ApiResponse> {
    let address = url.trim_start_matches("http://");
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(secs(120))).ok()?;
    // HTTP/1.0 rules out a chunked response.
    let request = format!(
        "{method} /api/v1{path} HTTP/1.0\r\nHost: {address}\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    Some(ApiResponse { status, body: serde_json::from_str(body).unwrap_or_else(|_| body.into()) })
}

//! SSH URLs, with a script in place of `ssh`.

use super::*;

/// Connects with a shell script as `ssh`.
async fn connect_with(directory: &Path, url: &str, script: &str) -> Upstream {
    let credentials = Credentials { inherit_ssh: true, ..Credentials::default() };
    let options = options(directory, OutboundSettings::default());
    let mut upstream =
        Upstream::connect(&url.parse().unwrap(), credentials, options).await.unwrap();
    let ssh = format!("sh -c {} ssh", credentials::quote(script));
    upstream.settings.push(("alias.ssh".into(), format!("!{ssh}")));
    upstream.settings.push(("core.sshCommand".into(), ssh));
    upstream
}

#[tokio::test]
async fn urls_name_the_same_server_and_path_as_in_git() {
    let directory = tempfile::tempdir().unwrap();
    for url in [
        "ssh://git@h/v3/My%20Project/site",
        "ssh://a%40b@h:22/caf%C3%A9/100%25/%zz",
        "ssh://h:/%7Eann/it's",
        "git+ssh://[::1]:22/a?b#c",
        "git@h:My Project/a%20b@c",
        "h:a;$(id)",
        "git@[::1]:a",
        "[git@h:22]:a",
    ] {
        let upstream = connect_with(directory.path(), url, r#"echo "<$*>" >&2; exit 1"#).await;
        let Location::Ssh(server) = &upstream.url.location else { panic!("{url}") };
        let ours = server.ssh_arguments("git-upload-pack", None).join(" ");
        let expected =
            format!("GIT_PROTOCOL {}>", ours.replace("-- ", "").replace("-p22", "-p 22"));
        let of_git = upstream.list_refs().await.unwrap_err().to_string();
        assert!(of_git.contains(&expected), "{url}: {expected} is not in {of_git}");
    }
}

#[tokio::test]
async fn empty_upstream_with_a_space_in_its_path_keeps_its_object_format() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    git(root, &["init", "-q", "--bare", "--object-format=sha256", "site"]);
    std::fs::rename(root.join("site"), root.join("My Project")).unwrap();
    let url = format!("ssh://h{}/My%20Project", root.display());
    let run_locally = r#"for command; do :; done; eval "$command""#;
    let upstream = connect_with(root, &url, run_locally).await;
    assert_eq!(upstream.list_refs().await.unwrap().format, Some(ObjectFormat::Sha256));
    upstream.clone_mirror(&root.join("clone"), &|_| {}).await.unwrap();
    assert_eq!(git(&root.join("clone"), &["rev-parse", "--show-object-format"]), "sha256");
}

#[tokio::test]
async fn server_that_answers_denies_and_one_that_is_not_reached_does_not() {
    let directory = tempfile::tempdir().unwrap();
    for (script, is_denial) in [
        ("echo 'ERROR: Repository not found.' >&2; exit 1", true),
        ("echo 'git@h: Permission denied (publickey).' >&2; exit 255", true),
        // Nothing listens there.
        ("exec ssh -F none -p 1 127.0.0.1", false),
    ] {
        if !is_denial && !trued_testkit::ssh::require_openssh() {
            continue;
        }
        let upstream = connect_with(directory.path(), "git@h:site", script).await;
        let error = upstream.list_refs().await.unwrap_err();
        assert_eq!(error.is::<Denied>(), is_denial, "{error}");
    }
}

//! An example for every command, shown in its help and manual page. A test parses each example.

use super::Arguments;
use clap::{Command, CommandFactory as _};
use std::ffi::OsString;

/// Pairs of command path and example command line.
const EXAMPLES: &[(&str, &str)] = &[
    ("up", "trued up --data ./trued-data --fileservers 4"),
    ("serve", "trued serve --credentials /etc/trued/ctl-1.json --listen 127.0.0.1:7080"),
    ("worker", "trued worker --credentials worker.json --join https://ctl-1:7081"),
    ("router", "trued router --credentials /etc/trued/router-1.json --listen 10.0.0.5:7070"),
    (
        "agent",
        "trued agent --credentials /etc/trued/fs-01.json --root /srv/git --listen 10.0.0.7:7100",
    ),
    ("init", "trued init --credentials /var/lib/trued/controller/credentials.json"),
    ("migrate", "trued migrate --database-url postgres://trued@db.example/trued"),
    ("inventory verify", "trued inventory verify --fileserver fs-01"),
    ("inventory import", "trued inventory import --dry-run"),
    ("component add", "trued component add worker worker-2 > worker-2.json"),
    ("component list", "trued component list"),
    ("component rotate", "trued component rotate fs-01 --credentials /etc/trued/fs-01.json"),
    ("component revoke", "trued component revoke worker-2 --reason 'host stolen'"),
    ("audit", "trued audit --actor ann --limit 100"),
    (
        "token create",
        "trued token create grafana --role viewer --for 90d --reason 'dashboards' > grafana.token",
    ),
    ("token list", "trued token list"),
    ("token revoke", "trued token revoke grafana --reason 'leaked in a log'"),
    ("join-token create", "trued join-token create rack-4 --role agent --uses 8 --for 2h"),
    ("join-token list", "trued join-token list"),
    ("join-token revoke", "trued join-token revoke rack-4 --reason 'all hosts have joined'"),
    ("git-token create", "trued git-token create ci --read '**' --write 'team/*' --for 90d"),
    ("git-token list", "trued git-token list"),
    ("git-token revoke", "trued git-token revoke ci --reason 'leaked in a log'"),
    ("ssh-key add", "trued ssh-key add ann ~/.ssh/id_ed25519.pub --read '**' --write 'team/*'"),
    ("ssh-key list", "trued ssh-key list"),
    (
        "ssh-key remove",
        "trued ssh-key remove SHA256:gJG4bxt93UoP7SFvaKKaMCxByU6nFByFIep/RXCe1jQ --reason lost",
    ),
    ("repo import", "trued repo import /srv/old --prefix team/"),
    ("mirror add", "trued mirror add team/site https://example.org/site.git --pull-interval 10m"),
    ("mirror list", "trued mirror list"),
    ("mirror show", "trued mirror show team/site"),
    ("mirror set", "trued mirror set team/site --source-token-file new-token --reason rotation"),
    ("mirror sync", "trued mirror sync team/site"),
    ("mirror remove", "trued mirror remove team/site --reason 'migration complete'"),
    ("repo create", "trued repo create team/site --replicas 3"),
    ("repo list", "trued repo list --under-replicated"),
    ("repo list", "trued repo list --behind -o json"),
    ("repo show", "trued repo show team/site"),
    ("repo log", "trued repo log team/site --ref main"),
    ("repo log", "trued repo log --user jenkins --since 2h --forced"),
    ("repo undo", "trued repo undo --user jenkins --since 2h --dry-run"),
    ("repo undo", "trued repo undo team/site 4711 --reason 'mirror push from a stale clone'"),
    ("repo set-head", "trued repo set-head team/site main --reason 'master was deleted'"),
    ("repo remove", "trued repo remove team/site --reason 'moved to another fleet'"),
    ("repo adopt", "trued repo adopt team/site --fileserver fs-02 --reason 'pusher confirmed it'"),
    ("repo undelete", "trued repo undelete team/site --reason 'removed by mistake'"),
    ("repo scrub", "trued repo scrub team/site --wait --timeout 1h"),
    (
        "repo purge-unreachable",
        "trued repo purge-unreachable team/site --reason 'leaked key' --wait",
    ),
    ("repo purge-lfs", "trued repo purge-lfs team/site OID --reason 'leaked key' --dry-run"),
    ("repo rename", "trued repo rename team/site team/www"),
    ("repo set-replicas", "trued repo set-replicas team/site 5 --reason 'high read traffic'"),
    ("repo default-replicas", "trued repo default-replicas 4 --reason 'new durability policy'"),
    ("repo label", "trued repo label team/site team/api tier=prod"),
    ("backup now", "trued backup now team/site --full"),
    ("backup list", "trued backup list team/site --from s3://backups/trued"),
    ("backup restore", "trued backup restore team/site --at 2026-03-01T08:00:00Z --name team/old"),
    ("backup restore", "trued backup restore --all --from s3://backups/trued"),
    ("fileserver list", "trued fileserver list"),
    ("fileserver show", "trued fileserver show fs-07"),
    (
        "fileserver add",
        "trued fileserver add fs-09 --rack r3 --agent-url https://10.0.0.9:7100 > fs-09.json",
    ),
    (
        "fileserver set",
        "trued fileserver set fs-09 --agent-url https://10.0.1.9:7100 --reason 'new address'",
    ),
    ("fileserver label", "trued fileserver label fs-07 fs-08 disk=hdd old-key-"),
    ("fileserver weight", "trued fileserver weight fs-07 50 --reason 'slow disk'"),
    ("fileserver serve", "trued fileserver serve fs-07 --reason 'disk replaced'"),
    ("fileserver quiesce", "trued fileserver quiesce fs-07 --wait --reason 'kernel upgrade'"),
    ("fileserver evacuate", "trued fileserver evacuate fs-07 --watch --reason 'end of life'"),
    ("fileserver retire", "trued fileserver retire fs-07 --reason 'evacuated'"),
    ("fileserver lost", "trued fileserver lost fs-07 --reason 'disk failure'"),
    ("fileserver accept-empty", "trued fileserver accept-empty fs-07 --reason 'disk replaced'"),
    ("fileserver ok-to-stop", "trued fileserver ok-to-stop fs-01 fs-02 --for 10m"),
    ("goal list", "trued goal list"),
    ("goal show", "trued goal show replicas-match"),
    ("goal check", "trued goal check goals/racks-differ.sql"),
    ("goal new", "trued goal new repositories-are-small"),
    ("goal run", "trued goal run replicas-match --limit 10"),
    ("goal approve", "trued goal approve replicas-suffice --reason 'rack lost in a fire'"),
    ("goal evaluate", "trued goal evaluate replicas-match"),
    ("goal diff", "trued goal diff goals/racks-differ.sql"),
    ("goal explain", "trued goal explain racks-differ"),
    ("goal history", "trued goal history replicas-match --limit 50"),
    ("goal test", "trued goal test racks-differ"),
    ("goal pause", "trued goal pause replicas-match --for 2h --reason 'network maintenance'"),
    ("goal resume", "trued goal resume replicas-match --reason 'maintenance finished'"),
    (
        "goal set",
        "trued goal set repositories-are-small --param size=2GiB --reason 'normal growth'",
    ),
    ("goal set", "trued goal set racks-differ --mode observe --reason 'rack move'"),
    ("repair list", "trued repair list"),
    ("repair show", "trued repair show re-replicate"),
    ("repair check", "trued repair check repairs/resync.toml"),
    ("backlog", "trued backlog --goal replicas-match --state stuck"),
    ("backlog show", "trued backlog show 4711"),
    ("backlog retry", "trued backlog retry --state stuck --reason 'disk replaced'"),
    ("backlog cancel", "trued backlog cancel 4711 --for 1h --reason 'blocks other repairs'"),
    ("backlog bump", "trued backlog bump 4711 --reason 'a team is blocked'"),
    ("attempts", "trued attempts --watch"),
    ("attempts cancel", "trued attempts cancel 815 --reason 'hung'"),
    ("limits", "trued limits"),
    ("limits show", "trued limits show"),
    ("limits set", "trued limits set re-replicate.per_fileserver 8 --reason 'off-peak hours'"),
    ("limits unset", "trued limits unset re-replicate.per_fileserver --reason 'peak hours'"),
    ("webhook unsubscribe", "trued webhook unsubscribe ci --reason 'CI was retired'"),
    ("quota list", "trued quota list"),
    ("quota set", "trued quota set user ci 5 --for 2h --reason 'runaway pipeline'"),
    ("quota set", "trued quota set repository team/site 100 --for 1d --reason 'release day'"),
    ("quota unset", "trued quota unset user ci --reason 'pipeline fixed'"),
    ("route show", "trued route show"),
    ("route set", "trued route set routes.txt --reason 'try the new agent'"),
    ("route explain", "trued route explain team/site --user ci"),
    ("route override", "trued route override team/site fs-07 --for 1h --reason 'slow clones'"),
    ("debug-rule list", "trued debug-rule list"),
    ("debug-rule add", "trued debug-rule add log 100 --user ci --for 10m --reason 'slow clones'"),
    ("debug-rule add", "trued debug-rule add fail 5 --fileserver fs-2 --for 5m --reason drill"),
    ("debug-rule remove", "trued debug-rule remove 1 --reason 'cause found'"),
    ("why", "trued why team/site"),
    ("status", "trued status --watch"),
    ("top", "trued top --watch"),
    ("top", "trued top --by user --sort bytes --since 1h --fileserver fs-07"),
    ("health mute", "trued health mute FILESERVER_DOWN --for 2h --reason 'disk swap on fs-07'"),
    (
        "health mute",
        "trued health mute GOAL_UNMET:repositories-are-small --for 7d --reason 'to be split'",
    ),
    ("health unmute", "trued health unmute FILESERVER_DOWN --reason 'fs-07 is back'"),
    ("config check", "trued config check --config trued.toml --connect"),
    ("config show", "trued config show --origin"),
    ("config export-builtins", "trued config export-builtins /etc/trued"),
    ("completions", "trued completions bash > /etc/bash_completion.d/trued"),
    ("man", "trued man goal check | man -l -"),
];

/// Returns the command tree with examples attached.
#[must_use]
pub fn command() -> Command {
    super::groups::apply(with_examples(Arguments::command(), ""))
}

fn with_examples(command: Command, path: &str) -> Command {
    let lines: Vec<_> = EXAMPLES
        .iter()
        .filter(|(example_path, _)| *example_path == path)
        .map(|(_, line)| format!("  {line}"))
        .collect();
    let command = if lines.is_empty() {
        command
    } else {
        command.after_help(format!("Example:\n{}", lines.join("\n")))
    };
    command.mut_subcommands(|subcommand| {
        let path = format!("{path} {}", subcommand.get_name());
        with_examples(subcommand, path.trim_start())
    })
}

/// Parses a command line.
///
/// # Errors
/// Fails if the command line is invalid or requests help.
pub fn parse(line: impl Iterator<Item = OsString>) -> Result<Arguments, clap::Error> {
    super::parse(command(), line)
}

/// Returns the paths of all commands that can run without a subcommand.
#[must_use]
pub fn runnable_commands() -> Vec<String> {
    fn collect_paths(command: &Command, path: &str, paths: &mut Vec<String>) {
        if !command.is_subcommand_required_set() && !path.is_empty() {
            paths.push(path.to_owned());
        }
        for subcommand in command.get_subcommands() {
            collect_paths(
                subcommand,
                format!("{path} {}", subcommand.get_name()).trim_start(),
                paths,
            );
        }
    }
    let mut paths = Vec::new();
    collect_paths(&command(), "", &mut paths);
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Splits a command line as a shell would, stopping at a redirection or pipe.
    fn shell_words(line: &str) -> Vec<String> {
        let mut shell_words = vec![String::new()];
        for (index, part) in line.split('\'').enumerate() {
            if index % 2 == 1 {
                shell_words.last_mut().unwrap().push_str(part);
                continue;
            }
            for (index, word) in part.split(' ').enumerate() {
                if index > 0 {
                    shell_words.push(String::new());
                }
                shell_words.last_mut().unwrap().push_str(word);
            }
        }
        shell_words
            .into_iter()
            .take_while(|word| !matches!(word.as_str(), ">" | "|"))
            .filter(|word| !word.is_empty())
            .collect()
    }

    #[test]
    fn every_command_has_a_valid_example() {
        let commands = runnable_commands();
        assert!(commands.len() > 50, "{commands:?}");
        for path in &commands {
            let examples: Vec<_> =
                EXAMPLES.iter().filter(|(example_path, _)| example_path == path).collect();
            assert!(
                !examples.is_empty(),
                "`trued {path}` has no example in src/cli/args/examples.rs"
            );
            for (_, line) in examples {
                assert!(format!("{line} ").starts_with(&format!("trued {path} ")), "{line}");
                let parsed = parse(shell_words(line).into_iter().map(OsString::from));
                assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
            }
        }
        for (path, _) in EXAMPLES {
            assert!(commands.iter().any(|leaf| leaf == path), "`trued {path}` does not exist");
        }
    }

    #[test]
    fn help_documents_health_codes_and_goal_removal() {
        let help = |line: &str| {
            let output = parse(line.split(' ').map(OsString::from)).unwrap_err().to_string();
            output.split_whitespace().collect::<Vec<_>>().join(" ")
        };
        let mute = help("trued health mute --help");
        assert!(
            mute.contains("docs/runbook/README.md lists all codes. `GOAL_UNMET:NAME` is the"),
            "{mute}"
        );
        let goal = help("trued goal --help");
        assert!(goal.contains("removed by deleting its file NAME.sql and its fixture"), "{goal}");
    }

    #[test]
    fn help_documents_defaults_and_columns() {
        for (line, expected) in [
            ("trued up --help", "IP:PORT. Defaults to http.listen (127.0.0.1:7080"),
            ("trued up --help", "Port 0 selects a free port"),
            ("trued up --help", "default replication factor is 3"),
            ("trued goal new --help", "Subject of each row: repository, replica or fileserver"),
        ] {
            let output = parse(line.split(' ').map(OsString::from)).unwrap_err().to_string();
            let output = output.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(output.contains(expected), "{line}: {output}");
        }
    }

    #[test]
    fn help_includes_description_and_example() {
        for path in runnable_commands() {
            let line = format!("trued {path} --help");
            let help = parse(line.split(' ').map(OsString::from)).unwrap_err().to_string();
            assert!(help.contains("Example:\n  trued "), "{line}: {help}");
            assert!(
                help.lines().next().is_some_and(|about| !about.starts_with("Usage")),
                "{line} has no description"
            );
        }
    }
}

//! An example for every command, shown below its help and in its manual page. A test parses each of them.

use super::Arguments;
use clap::{Command, CommandFactory as _, FromArgMatches as _};
use std::ffi::OsString;

/// Commands by their words, each with a line that could be typed.
const EXAMPLES: &[(&str, &str)] = &[
    ("up", "trued up --data ./trued-data --fileservers 4"),
    ("serve", "trued serve --enrolment /etc/trued/ctl-1.json --listen 127.0.0.1:7080"),
    ("worker", "trued worker --enrolment /etc/trued/worker-1.json"),
    ("router", "trued router --enrolment /etc/trued/router-1.json --listen 10.0.0.5:7070"),
    ("agent", "trued agent --enrolment /etc/trued/fs-01.json --root /srv/git --listen 10.0.0.7:7100"),
    ("migrate", "trued migrate --database-url postgres://trued@db.example/trued"),
    ("inventory verify", "trued inventory verify --fileserver fs-01"),
    ("inventory import", "trued inventory import --key-from /etc/trued/fs-01.json --dry-run"),
    ("part add", "trued part add worker worker-2 > worker-2.json"),
    ("part list", "trued part list"),
    ("part withdraw", "trued part withdraw worker-2 --reason 'its machine was stolen'"),
    ("audit", "trued audit --who ann --limit 100"),
    (
        "token create",
        "trued token create grafana --role viewer --for 90d --reason 'dashboards' > grafana.token",
    ),
    ("token list", "trued token list"),
    ("token revoke", "trued token revoke grafana --reason 'it was seen in a log'"),
    ("repo import", "trued repo import /srv/old/*.git --prefix team/"),
    ("repo create", "trued repo create team/site --replicas 3"),
    ("repo list", "trued repo list --behind"),
    ("repo show", "trued repo show team/site"),
    ("repo set-head", "trued repo set-head team/site main --reason 'master is gone'"),
    ("repo remove", "trued repo remove team/site --reason 'moved to another fleet'"),
    ("repo adopt", "trued repo adopt team/site --from fs-02 --reason 'its pusher confirmed it'"),
    ("repo undelete", "trued repo undelete team/site --reason 'removed by mistake'"),
    ("repo scrub", "trued repo scrub team/site --wait --timeout 1h"),
    ("repo rename", "trued repo rename team/site team/www"),
    ("repo set-replicas", "trued repo set-replicas team/site 5 --reason 'read by everybody'"),
    ("fileserver list", "trued fileserver list"),
    ("fileserver show", "trued fileserver show fs-07"),
    ("fileserver add", "trued fileserver add fs-09 --rack r3 --url http://10.0.0.9:7100 > fs-09.json"),
    ("fileserver set", "trued fileserver set fs-09 --url http://10.0.1.9:7100 --reason 'it was moved'"),
    ("fileserver serve", "trued fileserver serve fs-07 --reason 'its disk was replaced'"),
    ("fileserver quiesce", "trued fileserver quiesce fs-07 --wait --reason 'a new kernel'"),
    ("fileserver evacuate", "trued fileserver evacuate fs-07 --watch --reason 'it is old'"),
    ("fileserver retire", "trued fileserver retire fs-07 --reason 'it is empty'"),
    ("fileserver lost", "trued fileserver lost fs-07 --reason 'the disk is broken'"),
    ("fileserver accept-empty", "trued fileserver accept-empty fs-07 --reason 'a new disk'"),
    ("fileserver ok-to-stop", "trued fileserver ok-to-stop fs-01 fs-02 --for 10m"),
    ("goal list", "trued goal list"),
    ("goal show", "trued goal show replicas-match"),
    ("goal check", "trued goal check goals/racks-differ.sql"),
    ("goal new", "trued goal new repositories-are-small --where 'bytes > :size' --param size=1GiB"),
    ("goal run", "trued goal run replicas-match --limit 10"),
    ("goal approve", "trued goal approve replicas-suffice --reason 'a rack burned'"),
    ("goal evaluate", "trued goal evaluate replicas-match"),
    ("goal diff", "trued goal diff goals/racks-differ.sql"),
    ("goal explain", "trued goal explain racks-differ"),
    ("goal history", "trued goal history replicas-match --limit 50"),
    ("goal test", "trued goal test racks-differ"),
    ("goal pause", "trued goal pause replicas-match --for 2h --reason 'the network is worked on'"),
    ("goal resume", "trued goal resume replicas-match --reason 'it is done'"),
    ("goal set", "trued goal set repositories-are-small --param size=2GiB --reason 'they grew'"),
    ("goal set", "trued goal set racks-differ --mode observe --reason 'a rack moves'"),
    ("repair list", "trued repair list"),
    ("repair show", "trued repair show re-replicate"),
    ("repair check", "trued repair check repairs/resync.toml"),
    ("backlog", "trued backlog --goal replicas-match --state stuck"),
    ("backlog show", "trued backlog show 4711"),
    ("backlog retry", "trued backlog retry --state stuck --reason 'the disk was replaced'"),
    ("backlog cancel", "trued backlog cancel 4711 --for 1h --reason 'it is in the way'"),
    ("backlog bump", "trued backlog bump 4711 --reason 'its team waits'"),
    ("attempts", "trued attempts --watch"),
    ("attempts cancel", "trued attempts cancel 815 --reason 'it hangs'"),
    ("limits", "trued limits"),
    ("limits show", "trued limits show"),
    ("limits set", "trued limits set re-replicate.per_fileserver 8 --reason 'it is night'"),
    ("limits unset", "trued limits unset re-replicate.per_fileserver --reason 'it is day'"),
    ("why", "trued why team/site"),
    ("status", "trued status --watch"),
    ("health mute", "trued health mute FILESERVER_SILENT --for 2h --reason 'fs-07 gets a new disk'"),
    ("health mute", "trued health mute GOAL_UNMET:repositories-are-small --for 7d --reason 'to be split'"),
    ("health unmute", "trued health unmute FILESERVER_SILENT --reason 'it is back'"),
    ("config check", "trued config check --config trued.toml --connect"),
    ("config show", "trued config show --origin"),
    ("bench fleet", "trued bench fleet --repositories 1000000 --database-url sqlite:///tmp/sample.db"),
    ("bench goals", "trued bench goals --database-url sqlite:///tmp/sample.db"),
    (
        "bench growth",
        "trued bench growth --repositories 1000000,10000000 --database-url postgres://postgres@localhost/postgres",
    ),
    ("bench merge", "trued bench merge --rows 383000 --database-url sqlite:///tmp/sample.db"),
    ("bench dispatch", "trued bench dispatch --open 1000,1000000 --database-url sqlite:///tmp/sample.db"),
    (
        "bench attempts",
        "trued bench attempts --for 30s --database-url postgres://postgres@localhost/postgres",
    ),
    ("bench claims", "trued bench claims --open 1000000 --database-url sqlite:///tmp/sample.db"),
    ("bench answers", "trued bench answers --open 350000 --database-url sqlite:///tmp/sample.db"),
    ("bench push-cost", "trued bench push-cost --database-url sqlite:///tmp/sample.db"),
    ("bench agents", "trued bench agents --lose 1 --lifted --database-url sqlite:///tmp/sample.db"),
    ("completions", "trued completions bash > /etc/bash_completion.d/trued"),
    ("man", "trued man goal check | man -l -"),
];

/// The tree of commands with their examples.
#[must_use]
pub fn command() -> Command {
    with_examples(Arguments::command(), "")
}

fn with_examples(command: Command, path: &str) -> Command {
    let lines: Vec<_> =
        EXAMPLES.iter().filter(|(of, _)| *of == path).map(|(_, line)| format!("  {line}")).collect();
    let command = if lines.is_empty() {
        command
    } else {
        command.after_help(format!("Example:\n{}", lines.join("\n")))
    };
    command.mut_subcommands(|inner| {
        let path = format!("{path} {}", inner.get_name());
        with_examples(inner, path.trim_start())
    })
}

/// Reads a command line.
///
/// # Errors
/// When it is none, or asks for help.
pub fn parse(line: impl Iterator<Item = OsString>) -> Result<Arguments, clap::Error> {
    let mut command = command();
    let matches = command.try_get_matches_from_mut(line)?;
    super::blank::reject(&mut command, &matches)?;
    Arguments::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

/// Commands that do something by themselves, by their words.
#[must_use]
pub fn leaves() -> Vec<String> {
    fn below(command: &Command, path: &str, found: &mut Vec<String>) {
        if !command.is_subcommand_required_set() && !path.is_empty() {
            found.push(path.to_owned());
        }
        for inner in command.get_subcommands() {
            below(inner, format!("{path} {}", inner.get_name()).trim_start(), found);
        }
    }
    let mut found = Vec::new();
    below(&command(), "", &mut found);
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Words as a shell has them, up to where it sends the output elsewhere.
    fn words(line: &str) -> Vec<String> {
        let mut words = vec![String::new()];
        for (index, part) in line.split('\'').enumerate() {
            if index % 2 == 1 {
                words.last_mut().unwrap().push_str(part);
                continue;
            }
            for (index, word) in part.split(' ').enumerate() {
                if index > 0 {
                    words.push(String::new());
                }
                words.last_mut().unwrap().push_str(word);
            }
        }
        words
            .into_iter()
            .take_while(|word| !matches!(word.as_str(), ">" | "|"))
            .filter(|word| !word.is_empty())
            .collect()
    }

    #[test]
    fn every_command_has_help_and_an_example_that_is_one() {
        let leaves = leaves();
        assert!(leaves.len() > 50, "{leaves:?}");
        for path in &leaves {
            let examples: Vec<_> = EXAMPLES.iter().filter(|(of, _)| of == path).collect();
            assert!(!examples.is_empty(), "`trued {path}` has no example in src/cli/args/examples.rs");
            for (_, line) in examples {
                assert!(format!("{line} ").starts_with(&format!("trued {path} ")), "{line}");
                let read = parse(words(line).into_iter().map(OsString::from));
                assert!(read.is_ok(), "{line}: {}", read.unwrap_err());
            }
        }
        for (path, _) in EXAMPLES {
            assert!(leaves.iter().any(|leaf| leaf == path), "there is no `trued {path}`");
        }
    }

    #[test]
    fn help_says_which_codes_are_muted_and_how_a_goal_is_removed() {
        let help = |line: &str| {
            let said = parse(line.split(' ').map(OsString::from)).unwrap_err().to_string();
            said.split_whitespace().collect::<Vec<_>>().join(" ")
        };
        let mute = help("trued health mute --help");
        assert!(mute.contains("docs/runbook/README.md all there are. `GOAL_UNMET:NAME` is the"), "{mute}");
        let goal = help("trued goal --help");
        assert!(goal.contains("removed by deleting its file NAME.sql and its fixture"), "{goal}");
    }

    #[test]
    fn help_says_what_an_address_is_how_many_copies_are_wanted_and_which_columns_there_are() {
        for (line, meant) in [
            ("trued up --help", "IP:PORT; without it, http.listen, which is 127.0.0.1:7080"),
            ("trued up --help", "Port 0 takes a free one"),
            ("trued up --help", "wants 3 copies by default"),
            ("trued goal new --help", "A repository has name, bytes, wanted, `replica_count`"),
        ] {
            let said = parse(line.split(' ').map(OsString::from)).unwrap_err().to_string();
            let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(said.contains(meant), "{line}: {said}");
        }
    }

    #[test]
    fn help_ends_with_the_example() {
        for path in leaves() {
            let line = format!("trued {path} --help");
            let help = parse(line.split(' ').map(OsString::from)).unwrap_err().to_string();
            assert!(help.contains("Example:\n  trued "), "{line}: {help}");
            assert!(
                help.lines().next().is_some_and(|about| !about.starts_with("Usage")),
                "{line} says nothing"
            );
        }
    }
}

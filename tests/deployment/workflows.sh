#!/usr/bin/env bash
# Checks the GitHub Actions workflows without running them. actionlint passes their commands to
# ShellCheck.
# shellcheck source=tests/deployment/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
need actionlint shellcheck

cd "$repository"
actionlint .github/workflows/*.yml || fail "actionlint objects"
grep -ohE '(script|\.ci)/[a-z-]+' .github/workflows/*.yml | while read -r script; do
    [ -x "$script" ] || fail "a workflow names $script, which is not an executable"
done
say passed

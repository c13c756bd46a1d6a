# shellcheck shell=bash
# Git's SSH command. For the host `stock` it runs the remote command locally, as sshd would.
set -euo pipefail
if [ "${*: -2:1}" != stock ]; then
    # shellcheck disable=SC2086
    exec $OPENSSH "$@"
fi
eval "set -- ${*: -1}"
# Forges report a missing repository like this; git has a different message.
if [ ! -e "$2" ] && [ ! -e "$2.git" ]; then
    echo 'repository not found' >&2
    exit 1
fi
exec env -i PATH="$PATH" GIT_CONFIG_NOSYSTEM=1 GIT_CONFIG_PARAMETERS="$STOCK_CONFIG" \
    GIT_PROTOCOL="${GIT_PROTOCOL:-}" git "${1#git-}" "$2"

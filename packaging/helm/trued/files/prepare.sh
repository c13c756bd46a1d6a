#!/bin/sh
# The init container of every pod. If the volume has no credentials, it creates the fleet or writes
# the flags with which the main container joins it.
set -eu

state=/var/lib/trued
token=/run/trued/join/token
flags=/tmp/flags
new_key=$state/recovery.key

# Usage: kubernetes PATH [CURL_OPTIONS]
kubernetes() {
    path=$1
    shift
    host=$KUBERNETES_SERVICE_HOST
    case $host in *:*) host="[$host]" ;; esac
    # A file keeps the token out of the process list.
    printf 'Authorization: Bearer %s\n' "$(cat /run/trued/kubernetes/token)" |
        curl --silent --show-error --fail --max-time 30 --noproxy '*' --header @- \
            --cacert /run/trued/kubernetes/ca.crt "$@" "https://$host:$KUBERNETES_SERVICE_PORT/api/v1/$path"
}

# Usage: publish FILE SECRET KEY. Moves a file to a Secret, unless an earlier run has.
publish() {
    [ -e "$1" ] || return 0
    encoded=$(base64 -w0 "$1")
    # A token may become a variable or a header, in which a final newline is invalid.
    if [ "$3" = token ]; then encoded=$(tr -d '\n' <"$1" | base64 -w0); fi
    printf '{"data": {"%s": "%s"}}' "$3" "$encoded" >/tmp/patch
    kubernetes "namespaces/$NAMESPACE/secrets/$FLEET-$2" --output /dev/null \
        --request PATCH --header 'Content-Type: application/merge-patch+json' --data @/tmp/patch
    rm "$1" /tmp/patch
}

# Prints the name to join with. A fleet never reuses a name, so a component's name belongs to its
# volume. A fileserver keeps the name of its pod, even on a new disk.
name() {
    if [ "$ROLE" = agent ]; then
        echo "$POD"
        return
    fi
    if [ ! -s "$state/name" ]; then
        echo "$POD-$(od -An -N3 -tx1 /dev/urandom | tr -d ' ')" >"$state/name"
        sync "$state/name"
    fi
    cat "$state/name"
}

# Usage: label KEY. Prints a label of the node in lower case, or nothing.
label() {
    sed -n '/^    "labels": {$/,/^    }/p' /tmp/node.json |
        awk -F '"' -v key="$1" '$2 == key { print tolower($4) }'
}

# Prints the flags that locate an agent.
location() {
    kubernetes "nodes/$NODE?pretty=true" --output /tmp/node.json
    rack=$(label "$RACK_LABEL")
    zone=$(label "$ZONE_LABEL")
    if [ -z "$rack" ]; then
        echo "node $NODE has no label $RACK_LABEL; add it, or change agent.rackLabel" >&2
        exit 1
    fi
    echo "--rack $rack ${zone:+--zone $zone} --agent-url https://$POD.$FLEET-agent.$NAMESPACE.svc:7090"
}

# A token works only with controllers that are older than it, so everything joins through the first.
controller=$FLEET-controller-0
if [ "$POD" = "$controller" ]; then
    # If the fleet already has a token, this pod has lost its volume and joins like any other.
    if [ ! -e "$state/credentials.json" ] && [ ! -s "$token" ]; then
        # The mounted Secret is read-only, so a new key starts on the volume.
        [ -s "$TRUED_RECOVERY__KEY_FILE" ] || export TRUED_RECOVERY__KEY_FILE="$new_key"
        trued init --name "$(name)" --credentials "$state/credentials.json" --token-directory "$state/tokens"
    fi
    publish "$new_key" recovery-key recovery.key
    for file in "$state"/tokens/*.token; do
        publish "$file" "$(basename "$file" .token)-token" token
    done
    controller=$FLEET-controller-1
fi

: >"$flags"
if [ -e "$state/credentials.json" ]; then exit 0; fi

[ -s "$token" ] || echo "waiting for a join token in the Secret $FLEET-$ROLE-token"
until [ -s "$token" ]; do sleep 1; done
{
    echo "--join https://$controller.$FLEET-controller.$NAMESPACE.svc:7081 --join-token-file $token --name"
    name
    if [ "$ROLE" = agent ]; then location; fi
} >"$flags"

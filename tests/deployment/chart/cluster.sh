# Starts a Kubernetes control plane and PostgreSQL for chart.sh, in its network namespace.
# shellcheck shell=bash disable=SC2154

host=10.67.0.1
cluster=$work/cluster
export KUBECONFIG=$cluster/kubeconfig KUBECACHEDIR=$cluster/cache HELM_CACHE_HOME=$cluster/cache
export no_proxy='*' NO_PROXY='*'

# Usage: daemon PROGRAM ARGUMENT...
daemon() { "$@" >"$cluster/$1.log" 2>&1 & }

start_control_plane() {
    mkdir "$cluster"
    ip link set lo up
    ip link add pods address 02:00:00:00:00:01 up type bridge
    ip address add "$host/24" dev pods

    # One key serves the API server, the service accounts, PostgreSQL and the routers.
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -keyout "$cluster/ca.key" -out "$cluster/ca.crt" 2>/dev/null
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=server -CA "$cluster/ca.crt" -CAkey "$cluster/ca.key" \
        -addext "subjectAltName=IP:$host,IP:127.0.0.1" -addext basicConstraints=CA:FALSE \
        -keyout "$cluster/tls.key" -out "$cluster/tls.crt" 2>/dev/null
    openssl rand -hex 16 >"$cluster/admin.token"
    echo "$(cat "$cluster/admin.token"),admin,admin,system:masters" >"$cluster/tokens.csv"
    {
        kubectl config set-cluster test --server "https://$host:6443" --certificate-authority "$cluster/ca.crt"
        kubectl config set-credentials admin --token "$(cat "$cluster/admin.token")"
        kubectl config set-context test --cluster test --user admin --namespace git
        kubectl config use-context test
    } >/dev/null

    daemon etcd --data-dir "$cluster/etcd" --unsafe-no-fsync
    daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$host" \
        --tls-cert-file "$cluster/tls.crt" --tls-private-key-file "$cluster/tls.key" \
        --token-auth-file "$cluster/tokens.csv" --authorization-mode RBAC --service-account-issuer test \
        --service-account-key-file "$cluster/tls.key" --service-account-signing-key-file "$cluster/tls.key" \
        --service-cluster-ip-range 10.68.0.0/24 --disable-admission-plugins TaintNodesByCondition
    wait_until "the API server is ready" kubectl get --raw /readyz
    # The nodes send no heartbeats.
    daemon kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
        --root-ca-file "$cluster/ca.crt" --controllers '*,-node-lifecycle-controller' --pvclaimbinder-sync-period 2s
    daemon kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
    kubectl create namespace git
    kubectl label namespace git pod-security.kubernetes.io/enforce=restricted
    daemon python3 "$repository/tests/deployment/chart/kubelet.py" "$cluster" "$trued"
}

# Adds node-1 to node-4 in the racks Rack-1 to Rack-4 and three zones, and some volumes.
add_nodes() {
    local n
    {
        for n in 1 2 3 4; do
            cat <<END
---
apiVersion: v1
kind: Node
metadata:
  name: node-$n
  labels: {kubernetes.io/hostname: node-$n, example.com/rack: Rack-$n, topology.kubernetes.io/zone: zone-$((n % 3))}
  annotations: {example.com/rack: not-a-label}
status:
  capacity: {cpu: "64", memory: 256Gi, pods: "100"}
  conditions: [{type: Ready, status: "True"}]
END
        done
        for n in $(seq 16); do
            cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$n}
spec: {capacity: {storage: 100Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /unused}}
END
        done
    } | kubectl create --filename - >/dev/null
}

# Usage: start_database PROGRAM_DIRECTORY. The role is that of docs/how-to/configure-postgresql.md.
start_database() {
    local data=$work/postgres
    local as_postgres=(setpriv --reuid postgres --regid postgres --clear-groups env --chdir /)
    install -d -o postgres -m 700 "$data"
    "${as_postgres[@]}" "$1/initdb" --no-sync --auth trust "$data" >/dev/null
    install -o postgres -m 600 "$cluster/tls.key" "$cluster/tls.crt" "$data"
    echo "hostssl all all $host/24 scram-sha-256" >>"$data/pg_hba.conf"
    daemon "${as_postgres[@]}" "$1/postgres" -D "$data" -k "$data" -h "$host" -N 300 \
        -c shared_memory_type=mmap -c dynamic_shared_memory_type=mmap \
        -c ssl=on -c ssl_cert_file=tls.crt -c ssl_key_file=tls.key
    wait_until "PostgreSQL is ready" "$1/pg_isready" --host "$data"
    "$1/psql" --quiet --host "$data" --username postgres \
        --command "CREATE ROLE trued LOGIN CREATEROLE PASSWORD 'secret' IN ROLE pg_read_all_stats" \
        --command 'CREATE DATABASE trued OWNER trued'
}

print_cluster() {
    kubectl get pods --output wide
    kubectl get events --field-selector type=Warning | tail -n 20
    tail -n 8 "$cluster/python3.log" "$cluster"/logs/* | cut -c 1-400
}

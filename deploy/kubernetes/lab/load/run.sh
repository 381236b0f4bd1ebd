# shellcheck shell=bash
# Starts the writer on n1 and the reader on n2, and judges what they have printed.

# Prints a pod that runs a command in our image.
pod() { # name, node, command
    jq --null-input --arg name "$1" --arg node "$2" '{apiVersion: "v1", kind: "Pod", metadata: {name: $name, labels: {lab: "load"}},
        spec: {nodeName: $node, restartPolicy: "Never", terminationGracePeriodSeconds: 2, containers: [{name: "load", image: "eggsfs:new",
            imagePullPolicy: "Never", command: ($ARGS.positional | map(gsub("[$]"; "$$")))}]}}' --args -- "${@:3}"
}

load_pod() { # role, node, directory
    pod "$1" "$2" bash -c "$(<"$LAB/load/load.sh")" load "$1" "$3"
}

# As root, which could also write below the mount.
run_with_host_path() {
    jq '.spec += {securityContext: {runAsUser: 0}, volumes: [{name: "eggsfs", hostPath: {path: "/mnt/eggsfs"}}]}
        | .spec.containers[0].volumeMounts = [{name: "eggsfs", mountPath: "/eggsfs", mountPropagation: "HostToContainer"}]' |
        kubectl create --filename - >/dev/null
}

start_load() {
    local node
    load_namespace=eggsfs load_directory=/lab/$ACT-$EPOCHSECONDS
    ctl mkdir -p "$load_directory"
    for node in n1 n2; do within 30 on $node test -d "/mnt/eggsfs/files$load_directory"; done
    load_pod writer n1 "/eggsfs/files$load_directory" | run_with_host_path
    load_pod reader n2 "/eggsfs/files$load_directory" | run_with_host_path
    load_goes_on
}

load_output() { kubectl --namespace "$load_namespace" logs "$1"; }

answers() { { load_output "$1" 2>/dev/null || true; } | awk -v kind="$2" '$1 == kind { count++ } END { print count + 0 }'; }

has_answers() { (($(answers "$1" "$2") >= $3)); }

load_goes_on() {
    within 180 has_answers writer logged $(($(answers writer logged) + 5))
    within 120 has_answers reader read $(($(answers reader read) + 5))
}

remove_load() { kubectl delete pods --all-namespaces --selector lab=load --timeout 2m >/dev/null; }

# Fails on a wrong answer, and on an error that does not match the pattern. Leaves the answers so far in $LOGS/ACT.load.
judge_answers() { # allowed errors
    local answers=$LOGS/$ACT.load
    { load_output writer && load_output reader; } >"$answers"
    say "$(awk '{ count[$1]++; if ($2 + 0 > slowest[$1]) slowest[$1] = $2 + 0 }
        END { printf "%d files written (slowest %.1f s), %d lines logged (%.1f s), %d files read (%.1f s), %d errors, %d wrong answers",
            count["wrote"], slowest["wrote"] / 1000, count["logged"], slowest["logged"] / 1000, count["read"], slowest["read"] / 1000,
            count["error"], count["wrong"] }' "$answers")"
    if grep -Ev "^(wrote|logged|read) |^error .*(${1:-no error is allowed})" "$answers" >"$LOGS/$ACT.faults"; then
        fail "$(head -n 5 "$LOGS/$ACT.faults")"
    fi
}

# Checks a copy of the load's directory against what the writer was told.
judge_copy() { # directory
    awk '$1 == "wrote" { print $4 "  " $3 }' "$LOGS/$ACT.load" | (cd "$1" && md5sum --check --quiet) || fail "a synced file is lost"
    if awk '$1 == "logged" { print $3 }' "$LOGS/$ACT.load" | grep -vxFf "$1/log"; then fail "these synced lines of the log are lost"; fi
}

# The files are read back without a mount or a cache.
end_load() { # allowed errors
    load_goes_on
    judge_answers "${1:-}"
    remove_load
    fetch "$load_directory"
    judge_copy /lab/run/copy
    [[ $load_directory == /lab/* ]] || return 0
    awk -v path="${load_directory#/lab/}" '$1 == "wrote" { print $4 "  " path "/" $3 }' "$LOGS/$ACT.load" >>/lab/run/written
}

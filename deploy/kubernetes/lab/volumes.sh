# shellcheck shell=bash
# Volumes of the CSI driver, and pods that use them. The lab has no sidecars, so it calls the controller and creates the objects.

csi() { kubectl exec deployment/eggsfs-csi-controller --container controller -- eggs-csi "$@"; }

apps() { kubectl --namespace restricted "$@"; }

# Creates the PersistentVolume that it reads, and a claim of the same name.
claim() {
    jq '.metadata.labels.lab = "volume" | ., {apiVersion: "v1", kind: "PersistentVolumeClaim", metadata: .metadata, spec: {
        volumeName: .metadata.name, storageClassName: "", accessModes: .spec.accessModes, resources: {requests: .spec.capacity}}}' |
        apps create --filename - >/dev/null
}

unclaim() { # name
    apps delete pvc "$1" --timeout 2m >/dev/null
    kubectl delete pv "$1" --timeout 2m >/dev/null
}

make_volume() { # name, options
    csi volume create "$@" | claim
}

delete_volume() { # name
    unclaim "$1"
    csi volume delete "volume:$1" >/dev/null
}

# Runs the pod that it reads as the level `restricted` demands, with the claim at /volume and its directory `load` at /load.
run_with_claim() { # claim
    jq --arg claim "$1" '.spec += {volumes: [{name: "files", persistentVolumeClaim: {claimName: $claim}}],
            securityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, fsGroup: 2000, seccompProfile: {type: "RuntimeDefault"}}}
        | .spec.containers[0] += {securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: ["ALL"]}},
            volumeMounts: [{name: "files", mountPath: "/volume"}, {name: "files", mountPath: "/load", subPath: "load"}]}' |
        apps create --filename - >/dev/null
}

is_running() { apps wait --for=condition=Ready "pod/$1" --timeout 5m >/dev/null; }

# A pod on n3 that has the name of its claim, and waits for commands.
start_user() { # claim
    pod "$1" n3 sleep infinity | run_with_claim "$1"
}

start_load_on() { # claim
    # shellcheck disable=SC2034
    load_namespace=restricted load_directory=/volumes/$1/load
    load_pod writer n1 /load | run_with_claim "$1"
    is_running writer
    load_pod reader n2 /load | run_with_claim "$1"
    load_goes_on
}

# Checks that a pod of `start_user` has all that the writer had synced at the last `judge_answers`.
judge_volume() { # claim
    is_running "$1"
    rm -rf /lab/run/copy
    mkdir /lab/run/copy
    apps exec "$1" -- tar --create --directory /load . | tar --extract --directory /lab/run/copy
    judge_copy /lab/run/copy
}

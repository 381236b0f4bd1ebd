#!/usr/bin/env bash
# Checks the chart, the manifests, the compose file and the Dockerfile, without a container engine.
# With --write, it first renders manifests/ again. Needs helm, kubernetes-validate, docker-compose, hadolint, curl
# and python3 with PyYAML, as .ci/run installs them.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

fail() {
    echo "$0: $*" >&2
    exit 1
}

# Helm mentions each link in chart/files at every run.
helm() { command helm "$@" 2> >(grep -v 'found symbolic link' >&2); }

render() { helm template eggsfs chart --namespace eggsfs "$@"; }

policy=--api-versions=admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy

manifest() { # name, options of helm
    {
        echo "# Rendered from the chart by deploy/kubernetes/check.sh --write. See docs/operate/kubernetes.md."
        render --set existingSecret=eggsfs "${@:2}"
    } >"$scratch/manifests/$1.yaml"
}

refuses() { # value
    local said
    if said=$(render --set "$1" 2>&1); then fail "the chart accepts $1"; fi
    [[ $said == *"${1%%=*} must"* ]] || fail "the chart does not say why it refuses $1: $said"
}

mkdir "$scratch/manifests"
# `kubectl apply` would run the hook only once, and could not change it.
manifest eggsfs --no-hooks
manifest policy --no-hooks "$policy" --show-only templates/policy.yaml
manifest monitoring --show-only templates/monitoring.yaml --set monitoring.serviceMonitor.enabled=true,monitoring.prometheusRule.enabled=true
case ${1:-} in
'') ;;
--write) cp "$scratch"/manifests/* manifests ;;
*) fail "the only option is --write" ;;
esac
diff -ru manifests "$scratch/manifests" || fail "manifests/ is out of date: run this script with --write"
if grep -rE '^(data|stringData):' manifests; then fail "a secret must not be checked in"; fi

version=$(sed -n 's/^version = "\(.*\)"$/\1/p' ../../Cargo.toml)
for place in "eggsfs:$version}:../container/s3.yaml" \
    "^version: $version$:chart/Chart.yaml" "^appVersion: $version$:chart/Chart.yaml" "eggsfs:$version}:../container/compose.yaml"; do
    grep -q "${place%:*}" "${place##*:}" || fail "${place##*:} does not have the version $version"
done

helm lint --quiet --strict chart
helm lint --quiet --strict chart --values every-switch.yaml
for value in hosts.replicas=2 hosts.count=2 hosts.disks=null hosts.antiAffinity=none; do refuses "$value"; done
refuses s3.service.type=LoadBalancer,s3.enabled=true
refuses csi.snapshotClass.enabled=true,csi.enabled=true

render >"$scratch/usual.yaml"
render --values every-switch.yaml >"$scratch/every-switch.yaml"
render --set mount.enabled=false,s3.enabled=true >"$scratch/s3.yaml"
# The oldest version that the chart allows, and the newest. There are no schemas for the kinds of other projects.
for kubernetes in 1.25 1.37; do
    kubernetes-validate --strict --quiet --no-warn -k "$kubernetes" manifests/eggsfs.yaml "$scratch"/*.yaml
done
kubernetes-validate --strict --quiet --no-warn -k 1.30 manifests/policy.yaml

python3 -B -m unittest discover --quiet checks

docker-compose --file ../container/compose.yaml config --quiet
EGGS_S3_ACCESS_KEY=a EGGS_S3_SECRET_KEY=b docker-compose --file ../container/s3.yaml config --quiet
hadolint ../container/Dockerfile

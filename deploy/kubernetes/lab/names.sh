# shellcheck shell=bash disable=SC2034
# Paths and addresses within the lab. Its network touches no other, so the addresses cannot clash.
LAB=/lab/deploy/kubernetes/lab
LOGS=/lab/run/logs
NODES=10.78.0
PODS=10.80
CONTROL=$NODES.1
# The address of the Service `kubernetes`. The API server listens there itself, because no kube-proxy runs.
API=10.79.0.1
export KUBECONFIG=/lab/run/kubeconfig HOME=/root LC_ALL=C
export PATH=/usr/sbin:/usr/bin:/lab/cache/kubernetes/bin:/lab/cache/dns/bin:/lab/run/images/new/programs

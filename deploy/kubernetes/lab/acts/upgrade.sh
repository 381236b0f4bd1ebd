# shellcheck shell=bash
# `helm upgrade` to another image restarts one host at a time, and no mount. With --old-programs, the chart is the old one, too.
uninstall_with_volumes
if [[ -d /lab/run/images/old ]]; then
    install_release /lab/run/old/deploy/kubernetes/chart --set image.tag=old
else
    for node in n1 n2 n3; do on $node ctr --namespace k8s.io images tag --force docker.io/library/eggsfs:{new,same} >/dev/null; done
    install_release "$CHART" --set image.tag=same
fi
say "installed $(ctl --version)"
start_load
watch_hosts
before=$(lives "$MOUNTS")
secret=$(kubectl get secret eggsfs --output 'jsonpath={.data.secret}')

helm upgrade eggsfs "$CHART" "${VALUES[@]}" --timeout 10m >/dev/null
settle
say "upgraded to $(ctl --version)"
at_most_down 1
[[ $(lives "$MOUNTS") == "$before" ]] || fail "a mount has restarted"
[[ $(kubectl get secret eggsfs --output 'jsonpath={.data.secret}') == "$secret" ]] || fail "the secret has changed"
end_load

replace_pods "$MOUNTS" n1 n2 n3

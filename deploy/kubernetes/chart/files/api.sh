# shellcheck shell=bash disable=SC2034 # The scripts that follow use the variables.
# The start of guard.sh and supervisor.sh: calls of the Kubernetes API, and the cluster secret for eggsctl.
set -uo pipefail

account=${ACCOUNT_DIR:-/var/run/secrets/kubernetes.io/serviceaccount}
server=${API_SERVER:-https://$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT}
hosts=/apis/apps/v1/namespaces/$NAMESPACE/statefulsets/$NAME

# The token and the body stay out of the arguments, which the node's users can read. The kubelet renews the token.
api() { # method, path, body
    local type=application/json body=()
    [[ $1 != PATCH ]] || type=application/merge-patch+json
    [[ $# -lt 3 ]] || body=(--data-binary @-)
    curl --silent --show-error --fail --max-time 20 --noproxy '*' --cacert "$account/ca.crt" --request "$1" \
        --header @<(printf 'Authorization: Bearer %s' "$(cat "$account/token")") --header "Content-Type: $type" \
        "${body[@]}" "$server$2?pretty=true" <<<"${3:-}"
}

# Prints a value of an object, which the API has printed with one field on each line and two spaces for each level.
field() { # object, key at the top, key below it
    sed -n "/^  \"$2\": {\$/,/^  }/s/^    \"$3\": \"\?\([^\",]*\).*/\1/p" <<<"$1"
}

# eggsctl refuses a secret that the group can read. The second file says that the cluster is closed, so nothing goes in plain text.
umask 077
private=$(mktemp -d) || exit
export EGGS_SECRET_FILE=$private/secret
cat "${SECRET_DIR:-/etc/eggsfs}/secret" >"$EGGS_SECRET_FILE" || exit
echo closed >"$EGGS_SECRET_FILE.closed"

# Rendered from the chart by deploy/kubernetes/check.sh --write. See docs/operate/kubernetes.md.
---
# Source: eggsfs/templates/hosts.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: eggsfs
  namespace: eggsfs
  labels:
    app.kubernetes.io/name: eggsfs
    app.kubernetes.io/instance: "eggsfs"
    app.kubernetes.io/component: host
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: eggsfs
      app.kubernetes.io/instance: "eggsfs"
      app.kubernetes.io/component: host
---
# Source: eggsfs/templates/supervisor.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/component: supervisor
    app.kubernetes.io/instance: eggsfs
    app.kubernetes.io/name: eggsfs
  name: eggsfs-supervisor
  namespace: eggsfs
---
# Source: eggsfs/templates/supervisor.yaml
# The supervisor puts the login of the mounts here, so that nodes need no cluster secret.
apiVersion: v1
kind: Secret
metadata:
  name: eggsfs-mount
  namespace: eggsfs
  labels:
    app.kubernetes.io/name: eggsfs
    app.kubernetes.io/instance: "eggsfs"
    app.kubernetes.io/component: mount

---
# Source: eggsfs/templates/supervisor.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  labels:
    app.kubernetes.io/component: supervisor
    app.kubernetes.io/instance: eggsfs
    app.kubernetes.io/name: eggsfs
  name: eggsfs-supervisor
  namespace: eggsfs
rules:
  - apiGroups:
    - apps
    resourceNames:
    - eggsfs
    resources:
    - statefulsets
    verbs:
    - get
  - apiGroups:
    - ""
    resources:
    - pods
    verbs:
    - get
  - apiGroups:
    - ""
    resourceNames:
    - eggsfs-0
    - eggsfs-1
    - eggsfs-2
    resources:
    - pods
    verbs:
    - delete
  - apiGroups:
    - ""
    resourceNames:
    - eggsfs-0
    - eggsfs-1
    - eggsfs-2
    resources:
    - pods/eviction
    verbs:
    - create
  - apiGroups:
    - ""
    resourceNames:
    - eggsfs-mount
    resources:
    - secrets
    verbs:
    - get
    - patch
  - apiGroups:
    - ""
    resourceNames:
    - eggsfs-mount-spare
    resources:
    - secrets
    verbs:
    - get
---
# Source: eggsfs/templates/supervisor.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  labels:
    app.kubernetes.io/component: supervisor
    app.kubernetes.io/instance: eggsfs
    app.kubernetes.io/name: eggsfs
  name: eggsfs-supervisor
  namespace: eggsfs
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: eggsfs-supervisor }
subjects: [{ kind: ServiceAccount, name: eggsfs-supervisor, namespace: "eggsfs" }]
---
# Source: eggsfs/templates/hosts.yaml
apiVersion: v1
kind: Service
metadata:
  name: eggsfs
  namespace: eggsfs
  labels:
    app.kubernetes.io/name: eggsfs
    app.kubernetes.io/instance: "eggsfs"
    app.kubernetes.io/component: host
spec:
  clusterIP: None
  # Hosts must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: eggsfs
    app.kubernetes.io/instance: "eggsfs"
    app.kubernetes.io/component: host
  ports:
    - { name: eggsfs, port: 5000, targetPort: eggsfs }
---
# Source: eggsfs/templates/mount.yaml
# Prometheus finds the mounts and their caches by this Service.
apiVersion: v1
kind: Service
metadata:
  name: eggsfs-mount
  namespace: eggsfs
  labels:
    app.kubernetes.io/name: eggsfs
    app.kubernetes.io/instance: "eggsfs"
    app.kubernetes.io/component: mount
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: eggsfs
    app.kubernetes.io/instance: "eggsfs"
    app.kubernetes.io/component: mount
  ports:
    - { name: mount, port: 9500, targetPort: mount }
    - { name: cache, port: 5006, targetPort: cache }
---
# Source: eggsfs/templates/mount.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: eggsfs-mount
  namespace: eggsfs
  labels:
    app.kubernetes.io/name: eggsfs
    app.kubernetes.io/instance: "eggsfs"
    app.kubernetes.io/component: mount
spec:
  # A new pod breaks the open files of the node's programs, so the operator picks the time for each node.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels:
      app.kubernetes.io/name: eggsfs
      app.kubernetes.io/instance: "eggsfs"
      app.kubernetes.io/component: mount
  template:
    metadata:
      labels:
        app.kubernetes.io/name: eggsfs
        app.kubernetes.io/instance: "eggsfs"
        app.kubernetes.io/component: mount
      annotations:
        kubectl.kubernetes.io/default-container: mount
    spec:
      automountServiceAccountToken: false
      # A Service named `eggs` would otherwise set variables that the programs read.
      enableServiceLinks: false
      priorityClassName: system-node-critical
      tolerations:
      - operator: Exists
      # The mount looks at the programs that close files: docs/use/mount.md, "In containers".
      hostPID: true
      # The mount stores what programs have written.
      terminationGracePeriodSeconds: 180
      securityContext: { runAsUser: 0, runAsGroup: 0 }
      containers:
        - name: mount
          image: "localhost/eggsfs:0.6.0-dev"
          imagePullPolicy: IfNotPresent
          # A second release would replace the mount of the first, and show its programs other files.
          command:
            - sh
            - -ec
            - |
              for mark in /host/.release /var/cache/eggsfs/.release; do
                [ -s $mark ] || echo "$RELEASE" >$mark
                grep -qxF "$RELEASE" $mark && continue
                echo "the release $(cat $mark) has these directories of the node: set mount.hostPath and mount.cache.hostPath," \
                  "or delete the file .release in both if that release is gone" >&2
                exit 1
              done
              exec eggsctl mount "$@"
            - mount
          args:
            - --foreground
            # Between two containers, programs get errors, and never see an empty directory.
            - --keep-mounted
            - --allow-other
            - --metrics=0.0.0.0:9500
            - --cache-size=10G
            - /host/files
            - "/"
          env:
            - &shuckle
              name: EGGS_SHUCKLE
              value: eggsfs-0.eggsfs.eggsfs.svc:5000,eggsfs-1.eggsfs.eggsfs.svc:5000,eggsfs-2.eggsfs.eggsfs.svc:5000
            - &login
              name: EGGS_LOGIN_FILE
              value: /etc/eggsfs/login
            - { name: RELEASE, value: "eggsfs/eggsfs" }
          ports:
            - { name: mount, containerPort: 9500 }
          readinessProbe:
            httpGet: { path: /healthz, port: mount }
            periodSeconds: 5
            timeoutSeconds: 3
          # It mounts only once the cluster answers.
          startupProbe:
            httpGet: { path: /healthz, port: mount }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          # /healthz fails if the process hangs, but not if it only waits for the cluster.
          livenessProbe:
            httpGet: { path: /healthz, port: mount }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 9
          # Kubernetes propagates mounts to the node only from privileged containers.
          securityContext: { privileged: true, readOnlyRootFilesystem: true }
          resources:
            requests:
              cpu: 100m
              memory: 256Mi
          volumeMounts:
            - { name: login, mountPath: /etc/eggsfs, readOnly: true }
            - { name: cache, mountPath: /var/cache/eggsfs }
            - { name: host, mountPath: /host, mountPropagation: Bidirectional }
            - { name: run, mountPath: /run/eggsfs }
        - name: cache
          image: "localhost/eggsfs:0.6.0-dev"
          imagePullPolicy: IfNotPresent
          command: [eggsctl, cache, serve]
          args:
            - --listen=0.0.0.0:5006
            - --advertise=$(POD_IP):5006
            - --peer-size=5G
          env:
            - *shuckle
            - *login
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
          ports:
            - { name: cache, containerPort: 5006 }
          readinessProbe:
            httpGet: { path: /healthz, port: cache }
            periodSeconds: 5
            timeoutSeconds: 3
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests:
              cpu: 50m
              memory: 128Mi
          volumeMounts:
            - { name: login, mountPath: /etc/eggsfs, readOnly: true }
            - { name: cache, mountPath: /var/cache/eggsfs }
      volumes:
        - name: login
          secret:
            secretName: "eggsfs-mount"
            defaultMode: 256 # 0400
            # The pod waits until the Secret has this key.
            items: [{ key: login, path: login }]
        - name: cache
          hostPath: { path: "/var/cache/eggsfs", type: DirectoryOrCreate }
        - { name: run, emptyDir: { medium: Memory } }
        # This is the directory above the mountpoint, because the kubelet cannot bind a dead mount.
        - name: host
          hostPath: { path: "/mnt/eggsfs", type: DirectoryOrCreate }

---
# Source: eggsfs/templates/supervisor.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: eggsfs-supervisor
  namespace: eggsfs
  labels:
    app.kubernetes.io/name: eggsfs
    app.kubernetes.io/instance: "eggsfs"
    app.kubernetes.io/component: supervisor
spec:
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels:
      app.kubernetes.io/name: eggsfs
      app.kubernetes.io/instance: "eggsfs"
      app.kubernetes.io/component: supervisor
  template:
    metadata:
      labels:
        app.kubernetes.io/name: eggsfs
        app.kubernetes.io/instance: "eggsfs"
        app.kubernetes.io/component: supervisor
    spec:
      serviceAccountName: eggsfs-supervisor
      automountServiceAccountToken: true
      # A Service named `eggs` would otherwise set variables that the programs read.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: supervisor
          image: "localhost/eggsfs:0.6.0-dev"
          imagePullPolicy: IfNotPresent
          command:
            - bash
            - -c
            - |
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
              # shellcheck shell=bash disable=SC2154 # api.sh sets the variables.
              # Replaces outdated pods of hosts, one at a time and only when that takes no file away. Also keeps the login of the mounts valid.
              # It remembers nothing, so it may be stopped at any time.
              
              pods=/api/v1/namespaces/$NAMESPACE/pods
              # The name of the mounts' user in the cluster.
              user=kubernetes-nodes
              
              # Prints why a running host must stay, or evicts it. An eviction obeys the disruption budget, so it cannot coincide with a node's drain.
              evict() { # pod
                  local why
                  # A host that has never joined has no files. Its exit code would not do, because every wrong usage has the same.
                  if ! why=$(eggsctl host may-stop "$1" 2>&1) && [[ $why != *"$1: no such host"* ]]; then
                      echo "$1 is outdated, and must wait: $why"
                      return 1
                  fi
                  if ! why=$(api POST "$pods/$1/eviction" \
                      "{\"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\", \"metadata\": {\"name\": \"$1\"}}" 2>&1); then
                      echo "$1 is outdated, and must wait until all other hosts are ready: $why"
                      return 1
                  fi
                  echo "$1 was outdated, and restarts"
              }
              
              replace_one_host() {
                  local set revision number pod running=()
                  set=$(api GET "$hosts") || return
                  revision=$(field "$set" status updateRevision)
                  [[ $revision && $(field "$set" status observedGeneration) == "$(field "$set" metadata generation)" ]] || return
                  for ((number = $(field "$set" spec replicas) - 1; number >= 0; number--)); do
                      pod=$(api GET "$pods/$NAME-$number") || return
                      [[ $pod != *"\"controller-revision-hash\": \"$revision\""* && ! $(field "$pod" metadata deletionTimestamp) ]] || continue
                      if [[ $pod == *'"running": {'* ]]; then
                          running+=("$NAME-$number")
                      else
                          # It serves nothing, and the new version may be what mends it. The precondition fails if it has started meanwhile.
                          api DELETE "$pods/$NAME-$number" \
                              "{\"preconditions\": {\"resourceVersion\": \"$(field "$pod" metadata resourceVersion)\"}}" >/dev/null &&
                              echo "$NAME-$number was outdated and did not run, and restarts"
                          return
                      fi
                  done
                  for pod in "${running[@]}"; do
                      if evict "$pod"; then return; fi
                  done
              }
              
              # Extracts the login of a Secret into a file, and succeeds unless the login is missing or the cluster refuses it.
              has_login() { # secret
                  field "$1" data login | base64 -d >"$private/login"
                  [[ -s $private/login ]] || return
                  # Only a refusal counts: a cluster that does not answer says nothing about the login.
                  [[ $(env -u EGGS_SECRET_FILE EGGS_LOGIN_FILE="$private/login" eggsctl stat / 2>&1) != *'does not accept the login'* ]]
              }
              
              keep_login() {
                  local path=/api/v1/namespaces/$NAMESPACE/secrets/$LOGIN_SECRET secret spare login
                  secret=$(api GET "$path") || return
                  if has_login "$secret"; then return; fi
                  # Helm's --force empties the Secret. A new login would revoke the one that the running mounts use, so restore the chart's copy.
                  if ! spare=$(api GET "$path-spare" 2>&1) && [[ $spare != *'error: 404'* ]]; then
                      echo "$spare"
                      return
                  fi
                  if has_login "$spare"; then
                      api PATCH "$path" "{\"data\": {\"login\": \"$(field "$spare" data login)\"}}" >/dev/null && echo "the login of the mounts is restored"
                      return
                  fi
                  eggsctl user rm "$user" >/dev/null 2>&1
                  login=$(eggsctl user add "$user" --role writer 2>"$private/error") || { cat "$private/error" && return; }
                  api PATCH "$path" "{\"data\": {\"login\": \"$(base64 -w0 <<<"$login")\"}}" >/dev/null && echo "the mounts have a new login"
              }
              
              eggsctl host may-stop --help >/dev/null || { echo "the image is older than the chart" >&2 && exit 1; }
              trap exit TERM
              before=
              for ((round = 0; round != ${ROUNDS:--1}; round++)); do
                  said=$(
                      exec 2>&1
                      replace_one_host
                      [[ ! ${LOGIN_SECRET:-} ]] || keep_login
                  )
                  [[ ! $said || $said == "$before" ]] || echo "$said"
                  before=$said
                  sleep "${PAUSE_SECONDS:-5}"
              done
          env:
            - { name: NAME, value: "eggsfs" }
            - { name: NAMESPACE, value: "eggsfs" }
            - { name: EGGS_SHUCKLE, value: "eggsfs-0.eggsfs.eggsfs.svc:5000,eggsfs-1.eggsfs.eggsfs.svc:5000,eggsfs-2.eggsfs.eggsfs.svc:5000" }
            # The root file system is read-only, and an emptyDir would hold up `kubectl drain`.
            - { name: TMPDIR, value: /dev/shm }
            - { name: LOGIN_SECRET, value: "eggsfs-mount" }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests: { cpu: 10m, memory: 64Mi }
          volumeMounts:
            - { name: secret, mountPath: /etc/eggsfs, readOnly: true }
      volumes:
        - name: secret
          secret:
            secretName: eggsfs
            defaultMode: 256 # 0400
---
# Source: eggsfs/templates/hosts.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: eggsfs
  namespace: eggsfs
  labels:
    app.kubernetes.io/name: eggsfs
    app.kubernetes.io/instance: "eggsfs"
    app.kubernetes.io/component: host
  annotations:
    eggsfs/claims: "10Gi, 20Gi, 20Gi, 20Gi"
spec:
  serviceName: eggsfs
  replicas: 3
  # The first host founds the cluster only when all others answer.
  podManagementPolicy: Parallel
  # A rolling update ignores the disruption budget, and stops a host while another is down. The supervisor restarts hosts instead.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels:
      app.kubernetes.io/name: eggsfs
      app.kubernetes.io/instance: "eggsfs"
      app.kubernetes.io/component: host
  template:
    metadata:
      labels:
        app.kubernetes.io/name: eggsfs
        app.kubernetes.io/instance: "eggsfs"
        app.kubernetes.io/component: host
    spec:
      automountServiceAccountToken: false
      # A Service named `eggs` would otherwise set variables that the programs read.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - labelSelector:
                matchLabels:
                  app.kubernetes.io/component: host
                  app.kubernetes.io/instance: eggsfs
                  app.kubernetes.io/name: eggsfs
              topologyKey: kubernetes.io/hostname
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Otherwise every start would visit every block.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      initContainers:
        # Kubernetes lets the group read the secret, and eggs-host refuses such a file.
        - name: secret
          image: "localhost/eggsfs:0.6.0-dev"
          imagePullPolicy: IfNotPresent
          # A secret that was made again by mistake must not replace the only copy of the right one. Hosts change the case of a letter.
          command:
            - sh
            - -ec
            - |
              own=/var/lib/eggsfs/secret
              [ -s $own ] || exec install -m 600 /etc/eggsfs/secret $own
              chmod 600 $own
              grep -qixFf /etc/eggsfs/secret $own || { echo "the Secret is not this cluster's, which $own has" >&2; exit 1; }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: secret, mountPath: /etc/eggsfs, readOnly: true }
            - { name: data, mountPath: /var/lib/eggsfs }
      containers:
        - name: host
          image: "localhost/eggsfs:0.6.0-dev"
          imagePullPolicy: IfNotPresent
          command: [eggs-host]
          args:
            - --data=/var/lib/eggsfs/data
            - --listen=0.0.0.0:5000
            - --host=$(POD_NAME)
            - --advertise=$(POD_NAME).eggsfs.eggsfs.svc:5000
            - --peers=$(EGGS_SHUCKLE)
            - --replicas=3
            - --disk=/disks/0/eggsfs:FLASH
            - --disk=/disks/1/eggsfs:FLASH
            - --disk=/disks/2/eggsfs:FLASH
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            # `kubectl exec … -- eggsctl` uses these two as well.
            - name: EGGS_SECRET_FILE
              value: /var/lib/eggsfs/secret
            - name: EGGS_SHUCKLE
              value: eggsfs-0.eggsfs.eggsfs.svc:5000,eggsfs-1.eggsfs.eggsfs.svc:5000,eggsfs-2.eggsfs.eggsfs.svc:5000
          ports:
            - { name: eggsfs, containerPort: 5000 }
          # Ready means that the next host may stop: this one has caught up, and no file is needlessly exposed.
          readinessProbe:
            httpGet: { path: /readyz, port: eggsfs }
            periodSeconds: 5
            timeoutSeconds: 3
          # Looking through the data after a crash may take long.
          startupProbe:
            httpGet: { path: /metrics, port: eggsfs }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 4320
          # /healthz also fails for a lost disk or a wrong clock, and a restart does not help then.
          livenessProbe:
            httpGet: { path: /metrics, port: eggsfs }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 12
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests:
              cpu: 500m
              memory: 1Gi
          volumeMounts:
            - { name: data, mountPath: /var/lib/eggsfs }
            - { name: disk-0, mountPath: /disks/0 }
            - { name: disk-1, mountPath: /disks/1 }
            - { name: disk-2, mountPath: /disks/2 }
      volumes:
        - name: secret
          secret:
            secretName: eggsfs
            defaultMode: 256 # 0400
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: "10Gi"
    - metadata: { name: disk-0 }
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: "20Gi"
    - metadata: { name: disk-1 }
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: "20Gi"
    - metadata: { name: disk-2 }
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: "20Gi"

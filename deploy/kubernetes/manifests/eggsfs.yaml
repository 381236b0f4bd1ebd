# Rendered from the chart by deploy/kubernetes/check.sh --write. See docs/operate/containers.md.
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
      # The mount looks at the programs that close files: docs/use/mount.md, "In containers".
      hostPID: true
      # Programs have a minute to close their files, and then the mount stores what they have written.
      terminationGracePeriodSeconds: 180
      securityContext: { runAsUser: 0, runAsGroup: 0 }
      initContainers:
        # Only this container has the cluster secret. The node keeps its login, because a new one would start with an empty cache.
        - name: login
          image: "eggsfs:0.4.0-dev"
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -ec
            - |
              export EGGS_SECRET_FILE=/etc/eggsfs/secret
              if [ -s /login/login ] && sha256sum --status -c /login/cluster; then exit; fi
              user=node-$(printf %s "$NODE_NAME" | tail -c 59)
              eggsctl user rm "$user" 2>/dev/null || true
              umask 077
              eggsctl user add "$user" --role writer >/login/new
              mv /login/new /login/login
              sha256sum $EGGS_SECRET_FILE >/login/cluster
          env:
            - name: EGGS_SHUCKLE
              value: eggsfs-0.eggsfs.eggsfs.svc:5000,eggsfs-1.eggsfs.eggsfs.svc:5000,eggsfs-2.eggsfs.eggsfs.svc:5000
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: secret, mountPath: /etc/eggsfs, readOnly: true }
            - { name: login, mountPath: /login }
      containers:
        - name: mount
          image: "eggsfs:0.4.0-dev"
          imagePullPolicy: IfNotPresent
          # This is no init container, because it must also run when only this container restarts.
          # A killed container leaves a dead mount, which `eggsctl mount` replaces. The mountpoint is made immutable,
          # so that no program writes to the node's disk while nothing is mounted.
          command:
            - sh
            - -ec
            - |
              if ! grep -q ' /host/files ' /proc/self/mountinfo; then
                mkdir -p /host/files
                chattr +i /host/files || echo 'programs can write below the mountpoint while nothing is mounted' >&2
              fi
              exec eggsctl mount "$@"
            - mount
          args:
            - --foreground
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
        - name: cache
          image: "eggsfs:0.4.0-dev"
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
          hostPath: { path: /var/lib/eggsfs-logins/eggsfs/eggsfs, type: DirectoryOrCreate }
        - name: secret
          secret:
            secretName: eggsfs
            defaultMode: 256 # 0400
            items:
              - { key: secret, path: secret }
              # This file says that the cluster is closed, so the secret is never sent in plain text. Its contents do not matter.
              - { key: secret, path: secret.closed }
        - name: cache
          hostPath: { path: "/var/cache/eggsfs", type: DirectoryOrCreate }
        # This is the directory above the mountpoint, because the kubelet cannot bind a dead mount.
        - name: host
          hostPath: { path: "/mnt/eggsfs", type: DirectoryOrCreate }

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
spec:
  serviceName: eggsfs
  replicas: 3
  # The first host founds the cluster only when all others answer.
  podManagementPolicy: Parallel
  # A host that has restarted gets time to catch up before the next one stops.
  minReadySeconds: 15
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
          image: "eggsfs:0.4.0-dev"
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
          image: "eggsfs:0.4.0-dev"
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
          readinessProbe:
            httpGet: { path: /healthz, port: eggsfs }
            periodSeconds: 5
            timeoutSeconds: 3
          # Looking through the data after a crash may take long.
          startupProbe:
            httpGet: { path: /metrics, port: eggsfs }
            periodSeconds: 5
            failureThreshold: 4320
          # /healthz also fails while the other hosts are away, and a restart does not help then.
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

# Three hosts of a closed cluster, a mount and an S3 gateway, all on one machine. See docs/operate/containers.md.
#   docker compose build && docker compose up --wait
name: eggsfs

x-image: &image
  image: ${EGGS_IMAGE:-localhost/eggsfs:0.6.0-dev}
  restart: unless-stopped
  read_only: true

x-host: &host
  <<: *image
  # A file is spread over six disks. With three on each host, new files can be written while one host is down.
  command:
    - eggs-host
    - --data=/var/lib/eggsfs/data
    - --listen=0.0.0.0:5000
    - --peers=eggs1:5000,eggs2:5000,eggs3:5000
    - --disk=/var/lib/eggsfs/disks/0:FLASH
    - --disk=/var/lib/eggsfs/disks/1:FLASH
    - --disk=/var/lib/eggsfs/disks/2:FLASH
  cap_drop: [ALL]
  stop_grace_period: 1m
  healthcheck:
    test: [CMD, curl, --fail, --silent, "http://127.0.0.1:5000/healthz"]
    interval: 5s
    # A host checks its shards after each start. If it counted as unhealthy meanwhile, the mount and S3 would not be started.
    start_period: 6h

# eggs1 makes the secret at its first start, and the others wait for it. `docker compose exec eggs1 eggsctl …` uses both variables.
x-cluster: &cluster
  EGGS_SECRET_FILE: /etc/eggsfs/secret
  EGGS_SHUCKLE: eggs1:5000,eggs2:5000,eggs3:5000

services:
  eggs1:
    <<: *host
    build: { context: ../.., dockerfile: deploy/container/Dockerfile }
    hostname: eggs1
    environment: { <<: *cluster, EGGS_HOST: eggs1, EGGS_ADVERTISE: "eggs1:5000" }
    volumes: ["eggs1:/var/lib/eggsfs", "secret:/etc/eggsfs"]

  eggs2:
    <<: *host
    hostname: eggs2
    environment: { <<: *cluster, EGGS_HOST: eggs2, EGGS_ADVERTISE: "eggs2:5000" }
    volumes: ["eggs2:/var/lib/eggsfs", "secret:/etc/eggsfs"]

  eggs3:
    <<: *host
    hostname: eggs3
    environment: { <<: *cluster, EGGS_HOST: eggs3, EGGS_ADVERTISE: "eggs3:5000" }
    volumes: ["eggs3:/var/lib/eggsfs", "secret:/etc/eggsfs"]

  # The files appear in /mnt/eggsfs/files on the machine. The volume is the directory above: Docker cannot bind a dead mount.
  mount:
    <<: *image
    hostname: mount
    user: "0:0"
    # It makes a login with the secret, unless the cluster accepts the last one. While the mount is away, even after `down`,
    # programs get errors: they never see an empty directory, and cannot write to the machine's disk.
    command:
      - sh
      - -ec
      - |
        if [ ! -s /login/login ] ||
          env -u EGGS_SECRET_FILE EGGS_LOGIN_FILE=/login/login eggsctl stat / --timeout=2s 2>&1 | grep -q 'does not accept the login'
        then
          eggsctl user rm mount 2>/dev/null || true
          (umask 077; eggsctl user add mount --role writer >/login/login)
        fi
        export EGGS_LOGIN_FILE=/login/login
        exec eggsctl mount --foreground --keep-mounted --allow-other --metrics=0.0.0.0:9500 /host/files
    environment: *cluster
    # The mount looks at the programs that close files: docs/use/mount.md, "In containers".
    pid: host
    cap_add: [SYS_ADMIN, SYS_PTRACE, LINUX_IMMUTABLE]
    tmpfs: [/run/eggsfs]
    devices: [/dev/fuse]
    security_opt: ["apparmor:unconfined"]
    volumes:
      - secret:/etc/eggsfs:ro
      - login:/login
      - cache:/var/cache/eggsfs
      - type: bind
        source: ${EGGS_MOUNT_PARENT:-/mnt/eggsfs}
        target: /host
        bind: { propagation: rshared, create_host_path: true }
    depends_on: &hosts
      eggs1: { condition: service_healthy }
      eggs2: { condition: service_healthy }
      eggs3: { condition: service_healthy }
    # The mount stores what programs have written.
    stop_grace_period: 3m
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://127.0.0.1:9500/healthz"]
      interval: 5s
      start_period: 2m

  # Plain HTTP, so only this machine gets the port.
  s3:
    <<: *image
    hostname: s3
    command: [eggs-s3, "--listen=0.0.0.0:9000", --plain, "--metrics-listen=0.0.0.0:5007"]
    environment: *cluster
    cap_drop: [ALL]
    ports: ["127.0.0.1:${EGGS_S3_PORT:-9000}:9000"]
    volumes: ["secret:/etc/eggsfs:ro"]
    depends_on: *hosts
    stop_grace_period: 1m
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://127.0.0.1:5007/healthz"]
      interval: 5s
      start_period: 2m

volumes:
  eggs1:
  eggs2:
  eggs3:
  secret:
  login:
  cache:

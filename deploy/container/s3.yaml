# One container as an S3 server. See docs/start/from-minio.md.
name: eggsfs-s3

services:
  s3:
    image: ${EGGS_IMAGE:-localhost/eggsfs:0.6.0-dev}
    command: [eggsctl, up, --s3=0.0.0.0:9000, --s3-plain]
    environment:
      EGGS_DATA: /var/lib/eggsfs/data
      EGGS_S3_ACCESS_KEY: ${EGGS_S3_ACCESS_KEY:?choose a name}
      EGGS_S3_SECRET_KEY: ${EGGS_S3_SECRET_KEY:?choose a secret}
      EGGS_S3_BUCKETS: ${EGGS_S3_BUCKETS:-}
    ports: ["127.0.0.1:9000:9000"]
    volumes: ["data:/var/lib/eggsfs"]
    restart: unless-stopped
    stop_grace_period: 60s
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://127.0.0.1:9000/minio/health/ready"]
      interval: 5s
      start_period: 60s

volumes:
  data:

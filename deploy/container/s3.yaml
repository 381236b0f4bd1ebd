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
      # The origins of the web pages that may upload and download directly. `*` allows all of them, as MinIO does.
      EGGS_UP_S3_CORS_ORIGIN: ${EGGS_S3_CORS_ORIGIN:-*}
    ports: ["127.0.0.1:9000:9000"]
    volumes: ["data:/var/lib/eggsfs"]
    restart: unless-stopped
    stop_grace_period: 60s
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://127.0.0.1:9000/minio/health/ready"]
      interval: 5s
      start_period: 60s

  # Creates a bucket that everyone may read: EGGS_S3_PUBLIC_BUCKET=media docker compose --profile public up
  public-bucket:
    image: ${EGGS_IMAGE:-localhost/eggsfs:0.6.0-dev}
    profiles: [public]
    depends_on: {s3: {condition: service_healthy}}
    environment:
      KEY: ${EGGS_S3_ACCESS_KEY}:${EGGS_S3_SECRET_KEY}
      BUCKET: ${EGGS_S3_PUBLIC_BUCKET:-public}
    command:
      - sh
      - -ec
      - |
        put() {
          curl --fail-with-body --silent --show-error --request PUT --aws-sigv4 aws:amz:us-east-1:s3 --user "$$KEY" \
            --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' --data "$$2" "http://s3:9000/$$1"
        }
        put "$$BUCKET" ''
        put "$$BUCKET?policy=" '{"Statement": {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject",
          "Resource": "arn:aws:s3:::'"$$BUCKET"'/*"}}'

volumes:
  data:

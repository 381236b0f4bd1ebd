apiVersion: v2
name: eggsfs
description: The hosts of an EggsFS cluster, and a mount of it on every node
type: application
version: 0.6.0-dev
appVersion: 0.6.0-dev
kubeVersion: ">=1.25.0-0"

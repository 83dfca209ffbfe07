apiVersion: v2
name: ferrite
description: A distributed transactional key-value database that TiKV's clients use unmodified
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.27.0-0"

apiVersion: v2
name: ferrite
description: A distributed transactional key-value database that TiKV's clients use unmodified
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.27.0-0"

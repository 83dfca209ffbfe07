# A three-node development cluster without TLS. See docs/operate/container.md.
name: ferrite

x-node: &node
  build:
    context: ..
    dockerfile: packaging/Containerfile
  entrypoint:
    - ferrite
    - server
    - --allow-insecure
    - --addr=0.0.0.0:20160
    - --pd-addr=0.0.0.0:2379
    - --entry-addr=0.0.0.0:2370
    - --initial-cluster=pd-1=node-1:2379,pd-2=node-2:2379,pd-3=node-3:2379
  restart: unless-stopped
  stop_grace_period: 30s

services:
  node-1:
    <<: *node
    command: --advertise-addr=node-1:20160 --advertise-pd-addr=node-1:2379
    ports: ["127.0.0.1:2370:2370"]
    volumes: ["data-1:/var/lib/ferrite"]
  node-2:
    <<: *node
    command: --advertise-addr=node-2:20160 --advertise-pd-addr=node-2:2379
    ports: ["127.0.0.1:2371:2370"]
    volumes: ["data-2:/var/lib/ferrite"]
  node-3:
    <<: *node
    command: --advertise-addr=node-3:20160 --advertise-pd-addr=node-3:2379
    ports: ["127.0.0.1:2372:2370"]
    volumes: ["data-3:/var/lib/ferrite"]

volumes:
  data-1:
  data-2:
  data-3:

# A cluster of a server and two workers: see docs/docker.md.
x-node: &node
  image: localhost/skep-node
  privileged: true
  restart: unless-stopped

services:
  server:
    <<: *node
    hostname: server
    command: init --token ${TOKEN:?set TOKEN to 6 and 16 random lowercase letters or digits with a dot between them}
    ports: ["127.0.0.1:6443:6443"]
    volumes: ["server:/var"]
  worker1:
    <<: *node
    hostname: worker1
    command: join server --token ${TOKEN}
    volumes: ["worker1:/var"]
  worker2:
    <<: *node
    hostname: worker2
    command: join server --token ${TOKEN}
    volumes: ["worker2:/var"]

volumes:
  server:
  worker1:
  worker2:

# The defaults of the node image that differ from those of a machine. /etc/skep/config.yaml takes precedence.

# The disk is the host's, so the node cannot free it.
eviction-hard: memory.available<100Mi
image-gc-high-threshold: 100
# Hosts drop forwarded packets whose addresses their engine does not know.
tunnel: always

# Settings of Skep on this machine. Their names are flags of skep-server, skep-agent and skep-dns; `skep config`
# lists them all. After a change: systemctl try-restart 'skep-*.service'
#
# node-labels: {disk: ssd}
# register-with-taints: ["dedicated=db:NoSchedule"]
# max-pods: 110
# resolv-conf: /run/systemd/resolve/resolv.conf
# tls-san: [cluster.example.org]
#
# registry-mirrors:
#   docker.io: ["https://mirror.example.org"]
#
# https-proxy: http://proxy.example.org:3128
# no-proxy: [.example.org]

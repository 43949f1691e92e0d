# The system of the jobs. `cargo xtask` installs what else it needs.
FROM rust:1.95.0-bookworm
COPY --from=mambaorg/micromamba:2.9.0 /bin/micromamba /usr/local/bin/micromamba
RUN rustup component add clippy rustfmt
RUN apt-get update && apt-get install --yes --no-install-recommends iproute2 kmod procps
# The checkout belongs to the runner's user.
RUN git config --system safe.directory /skep
ENV CI=true
WORKDIR /skep

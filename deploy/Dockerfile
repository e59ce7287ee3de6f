# One node in a container. deploy/README.md ("Docker") builds and starts it.
# Its command is a node's flags, a command line of redis-server, or another program, such as kv-proxy.
# Podman keeps the HEALTHCHECK only with "podman build --format docker".
FROM python:3.15-slim
LABEL org.opencontainers.image.title="KV Store" \
      org.opencontainers.image.description="A replicated key-value store with Redis' protocol" \
      org.opencontainers.image.licenses="MIT"
# tini reaps orphans and forwards signals, and redis-tools has redis-cli.
# The group 0 is what a user without a name gets, so older volumes and secrets may rely on it.
# A new volume takes its owner from the directory that it covers.
# Debian's redis.conf has its data in /var/lib/redis. Bitnami's volumes are used if one is mounted.
# Under `sh -c`, dash would stay the node's parent, and a stop would kill the node. bash replaces itself.
RUN apt-get update && apt-get install --yes --no-install-recommends redis-tools tini && \
    rm -rf /var/lib/apt/lists/* && \
    useradd --uid 1000 --gid 0 --home-dir / --no-create-home kv-store && \
    install -d -o 1000 -m 700 /data /etc/kv-store && \
    install -d -o 1000 -m 770 /bitnami /bitnami/redis /bitnami/redis/data /bitnami/valkey /bitnami/valkey/data && \
    rm -rf /var/lib/redis && ln -s /data /var/lib/redis && \
    ln -sf bash /bin/sh
# Only what pip needs: a clone may hold data and passwords as well.
COPY *.py pyproject.toml requirements.txt README.md CHANGELOG.md LICENSE /src/
COPY kvstore /src/kvstore
COPY raft /src/raft
COPY docs/*.md /src/docs/
COPY deploy/README.md deploy/alerts.yml deploy/nodes.sh /src/deploy/
COPY examples /src/examples
COPY tests/raft/README.md /src/tests/raft/
RUN pip install --no-cache-dir /src && rm -r /src
# For shells, and for `command` in Kubernetes, which replaces the entry point.
RUN printf '#!/bin/sh\nexec tini -s -- kv-store-server --data-dir=/data "--host=*" --container redis-server "$@"\n' \
    > /usr/local/bin/redis-server && cd /usr/local/bin && ln -s redis-server valkey-server && \
    sed 's/ redis-server "/ "/' redis-server > docker-entrypoint.sh && \
    printf '#!/bin/sh\n[ -z "$VALKEYCLI_AUTH" ] || export REDISCLI_AUTH="$VALKEYCLI_AUTH"\nexec redis-cli "$@"\n' \
    > valkey-cli && chmod 755 redis-server docker-entrypoint.sh valkey-cli
# A number, so that Kubernetes can check runAsNonRoot.
USER 1000
# For the tools, if the root is read-only. A WORKDIR would change the meaning of relative paths.
ENV SQLITE_TMPDIR=/data
VOLUME /data
EXPOSE 6379
# A new node takes up to ten minutes to copy ten million keys. The start period ends as soon as it serves.
HEALTHCHECK --interval=10s --timeout=10s --start-period=20m CMD ["python", "-m", "kvstore.cli.container_health"]
# kvstore/settings/container.py reads what follows --container.
ENTRYPOINT ["tini", "-s", "--", "kv-store-server", "--data-dir=/data", "--host=*", "--container"]

# One node in a container. deploy/README.md ("Docker") builds and starts it.
# With `--entrypoint kv-proxy`, the same image runs the proxy.
FROM python:3.13-slim
# Only what pip needs: a clone may hold data and passwords as well.
COPY *.py pyproject.toml requirements.txt README.md CHANGELOG.md LICENSE /src/
COPY kvstore /src/kvstore
COPY raft /src/raft
COPY docs/*.md /src/docs/
COPY deploy/README.md /src/deploy/
# A new volume takes its owner from the directory that it covers.
RUN pip install --no-cache-dir /src && rm -r /src && install -d -o 1000 -m 700 /data /etc/kv-store
USER 1000
VOLUME /data
ENTRYPOINT ["kv-store-server", "--data-dir=/data", "--host=0.0.0.0"]

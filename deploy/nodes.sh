#!/bin/bash
# Installs, configures, upgrades and restores nodes that run under systemd. It logs in to them as root with ssh.
# docs/PRODUCTION.md and docs/DISASTER_RECOVERY.md use it, and tests/project/guides runs it.
set -euo pipefail

usage() {
    cat <<'END_OF_TEXT'
Usage: nodes.sh COMMAND ARGUMENTS

  install HOST...
      Turn empty machines into nodes, but do not start them. They get the
      commit that this clone has checked out.
  configure HOST...
      Copy kv-store.toml and nodes/* to the nodes, and check the settings on
      all of them. Then restart one node at a time.
  upgrade COMMIT HOST...
      Check the settings on all nodes with the new code. Then stop one node at a
      time, replace its code, and start it. An older COMMIT rolls an upgrade back.
      If all nodes are stopped, replace the code on all, and start them together.
  restore FILE HOST...
      Stop the nodes, move their data to /var/lib/kv-store.before-*, and start
      them as a new cluster with the data of this backup. Name all full nodes.
  restore-alone FILE HOST
      Restore the backup on one node, while the other machines are gone.
  keep-newer FILE BUCKET
      Replace FILE, which was saved from a surviving node, with the cluster's
      newest backup in rclone's BUCKET if that has more writes.

install, configure and the restores give every HOST the same kv-store.toml, in
place of its own. They refuse a witness or learner that would lose its role.

install and upgrade create a virtual environment with the HOST's python3.15,
unless the HOST has one that can run the code.

kv-cluster must be on the PATH, with the variables for the cluster's password
and TLS. Run install, configure and the restores in the directory that has
kv-store.toml. After step 1 of docs/PRODUCTION.md, ". ~/kv/env" does all that.

Example:
  deploy/nodes.sh upgrade HEAD 10.0.0.1 10.0.0.2
END_OF_TEXT
}

CLONE=$(dirname "$(dirname "$(realpath "$0")")")
PORT=6379
PYTHON=python3.15
# After each round of a wait, the script says what is missing. It gives up after so many rounds without progress.
ROUND_S=10
STALLED_ROUNDS_MAX=60

# ---- Checks, which come before any change ---------------------------------------------------------

fail() {
    echo "nodes.sh: $*" >&2
    exit 1
}

fail_with_usage() {
    usage >&2
    exit 2
}

need_program() {
    command -v "$1" >/dev/null || fail "$1 is not on the PATH. Have you run '. ~/kv/env' in this shell?"
}

need_settings() {
    [[ -f kv-store.toml && -d nodes ]] || fail "$PWD lacks kv-store.toml or nodes/. Run '. ~/kv/env' first."
}

need_same_roles() {  # HOST...
    local host role find_role="sed -En 's/^\s*(witness|learner)\s*=\s*(true|.yes.|.true.).*/\1/p'"
    for host; do
        # A new machine has no settings. One that ssh can't reach fails in the next step.
        role=$(run_on "$host" "$find_role /etc/kv-store.toml" 2>/dev/null) || continue
        [[ -z $role || $role == "$(eval "$find_role kv-store.toml")" ]] ||
            fail "$host is a $role, but $PWD/kv-store.toml would change that. Nothing was changed." \
                "Leave that host out, and edit its own /etc/kv-store.toml."
    done
}

need_commit() {
    git -C "$CLONE" cat-file -e "$1:./kv_store_server.py" 2>/dev/null ||
        fail "$CLONE has no commit $1 of KV Store. Run this script from a git clone that has it."
}

need_python() {  # HOST
    # The node does not run as root, and its unit hides the home directories.
    run_on "$1" "
        python=\$($PYTHON -c 'import sys; print(sys.executable)')
        if { echo \$python; realpath \$python; } | grep -E '^/(home|root)/' >&2; then exit 1; fi
        runuser -u nobody -- \$python -I -c 'import ctypes, ensurepip, sqlite3, ssl'
    " || fail "found no usable $PYTHON on $1, so no node was stopped. Install it with its modules" \
        "venv, ctypes, sqlite3 and ssl, for all users, on root's PATH, and outside /home and /root."
}

need_supported_version() {  # HOST...
    local status endpoints
    printf -v endpoints "%s:$PORT," "$@"
    status=$(kv-cluster status --json --endpoints "${endpoints%,}" 2>/dev/null) || true
    ! grep -q '"version": "0\.[0-9]\.' <<<"$status" ||
        fail "nothing was changed, because a version before 0.10.0 runs, and can't serve beside this release." \
            "Run 'systemctl stop kv-store' on all nodes, and repeat this command with all of them."
}

is_any_running() {  # HOST...
    local host
    for host; do
        run_on "$host" "systemctl is-active --quiet kv-store" && return
    done
    return 1
}

need_spare_node() {  # HOST
    # A node that is stopped already can always be repaired.
    run_on "$1" "systemctl is-active --quiet kv-store" || return 0
    # Other problems do not count, because the change may be their cure.
    local status
    echo "Waiting until all nodes are ready, to see whether the cluster can spare $1."
    status=$(kv-cluster status --wait --json --endpoints "$1:$PORT") || true
    grep -q '^  "failures_tolerated": [1-9]' <<<"$status" ||
        fail "the cluster may not survive a restart of $1, so nothing was changed. 'kv-cluster status' says why." \
            "To go on anyway, run 'systemctl stop kv-store' on the node that is broken, and name it first."
}

# ---- Steps on one machine -------------------------------------------------------------------------

run_on() {  # HOST COMMANDS
    ssh "root@$1" "set -e; $2" </dev/null
}

stage_code() {  # HOST COMMIT
    # The old code stays until the new code has arrived in next/, and has passed the check.
    echo "Copying $2 to $1."
    git -C "$CLONE" archive "$2" | ssh "root@$1" "mkdir -p /opt/kv-store && cat > /opt/kv-store/release.tar" &&
        run_on "$1" "cd /opt/kv-store; rm -rf next; mkdir next; tar -xf release.tar -C next; rm release.tar"
}

prepare_code() {  # HOST
    # The import fails if the virtual environment is missing or broken, or if its Python is too old for the code.
    if run_on "$1" "cd /opt/kv-store/next; ../.venv/bin/python -B -c 'import kvstore'" 2>/dev/null; then
        run_on "$1" "cd /opt/kv-store; .venv/bin/pip install -q -r next/requirements.txt" || return
    else
        stage_environment "$1" || return
    fi
    # The node may not write to its code, so without bytecode each start would compile all of it.
    run_on "$1" "cd /opt/kv-store; $(find_python next) -m compileall -q next/kvstore next/raft"
}

stage_environment() {  # HOST
    # The node keeps its old environment until it stops. Programs such as pip name their directory, so they get
    # the final one now. The requirements of older releases leave lupa out on this Python.
    need_python "$1"
    echo "Installing a virtual environment of $PYTHON on $1."
    run_on "$1" "
        cd /opt/kv-store
        $PYTHON -m venv next/.venv
        next/.venv/bin/pip install -q -r next/requirements.txt lupa
        find next/.venv/bin -type f -exec sed -i 's|/next/[.]venv|/.venv|g' {} +
    "
}

find_python() {  # CODE_DIRECTORY
    # This prints shell code for the node's machine, which prefers the environment that was staged with the code.
    echo "\$([ -d $1/.venv ] && echo $1 || echo .)/.venv/bin/python"
}

switch_code() {  # HOST
    # Leftover modules would hide the right ones. The bytecode is valid only while the files keep their times.
    run_on "$1" "
        cd /opt/kv-store
        if [ -d next/.venv ]; then rm -rf .venv; mv next/.venv .; fi
        rm -rf kvstore raft; cp -a next/. .; rm -rf next
    "
}

check_settings() {  # HOST CODE_DIRECTORY SETTINGS_FILE
    # The scope has the unit's task limit. Without it, the check would warn of the limit of this ssh session.
    run_on "$1" "
        cd /opt/kv-store
        if [ -e $3 ] && grep -rqs --include='*.py' -e --check-config $2/kvstore; then
            systemd-run --quiet --scope --property=TasksMax=infinity \
                runuser -u kv-store -- $(find_python "$2") $2/kv_store_server.py --check-config \
                --config $3 --data-dir /var/lib/kv-store
        else
            echo 'The settings of $1 are not checked: it has no $3, or this version has no such check.'
        fi
    "
}

copy_settings() {  # HOST TARGET
    scp -q nodes/* "root@$1:/etc/kv-store/" &&
        scp -q kv-store.toml "root@$1:$2" &&
        run_on "$1" "chown -R kv-store /etc/kv-store; chmod 644 $2"
}

load_progress() {  # HOST
    # A node answers nobody while it loads its data, but keeps "PID LOADED TOTAL" in this file.
    local loaded total
    read -r _ loaded total < <(run_on "$1" "cat /var/lib/kv-store/load-progress" 2>/dev/null) &&
        [[ $loaded$total =~ ^[0-9]+$ ]] && ((total > 0)) && echo $((100 * loaded / total))
}

wait_for() {  # HOST
    local report waiting said= percent first_percent= first_s stalled_rounds=0 mark marks=
    echo "Waiting until $1 has loaded its data and all nodes have caught up."
    while ((stalled_rounds++ < STALLED_ROUNDS_MAX)); do
        report=$(kv-cluster status --wait --timeout $ROUND_S --endpoints "$1:$PORT" 2>&1) && return
        if ! run_on "$1" "systemctl is-active --quiet kv-store"; then
            report+=$'\n'"The node on $1 does not run, or ssh can't reach its machine."
            break
        fi
        waiting=${report#*not ready in time: }
        waiting=${waiting%" That node's log may say why."}
        if percent=$(load_progress "$1"); then
            waiting="$1 is loading its data: $percent%"
            if [[ $first_percent ]] && ((percent > first_percent)); then
                waiting+=", about $(((SECONDS - first_s) * (100 - percent) / (percent - first_percent))) s left"
            else
                first_percent=$percent first_s=$SECONDS
            fi
        fi
        # Progress is a new percentage of a step, or a new number of applied entries. A node that begins again and again is stuck.
        mark="<${waiting%%\%*}>"
        [[ $waiting != *"has applied"* ]] || mark="<${waiting%% of *}>"
        if [[ ($waiting == *%* || $waiting == *"has applied"*) && $marks != *"$mark"* ]]; then
            marks+=$mark stalled_rounds=0
        fi
        [[ $waiting == "$said" ]] || echo "Still waiting: $waiting"
        said=$waiting
    done
    echo "$report" >&2
    return 1
}

stop_node() {  # HOST
    echo "Stopping $1. A primary first hands over."
    run_on "$1" "systemctl stop kv-store" || fail "could not stop the node on $1."
}

start_node() {  # HOST
    run_on "$1" "systemctl start kv-store" && wait_for "$1" ||
        fail "the cluster is not healthy after the restart of $1. Read 'journalctl -u kv-store' there." \
            "When you try again, name $1 first, so that no second node stops."
    need_dependencies "$1"
}

need_dependencies() {  # HOST
    # A node without Lua is ready, but with each further restart fewer nodes could run scripts.
    local status
    status=$(kv-cluster status --json --endpoints "$1:$PORT") || true
    grep -Eq '"code": "(LUA_MISSING|SCRIPTS_REFUSED|DEPENDENCY_MISSING)"' <<<"$status" || return 0
    kv-cluster status --endpoints "$1:$PORT" >&2 || true
    fail "a node lacks Lua or a package, as the status above says, so no node after $1 was restarted." \
        "Repair that node. When you try again, name it first."
}

# ---- Commands -------------------------------------------------------------------------------------

install_nodes() {  # HOST...
    need_settings
    need_commit HEAD
    for host; do
        [[ -d certs/$host ]] || fail "$host has no certificate. Run: kv-cluster certs certs --hosts $host"
    done
    need_same_roles "$@"
    for host; do
        need_python "$host"
    done
    for host; do
        stage_code "$host" HEAD || fail "could not copy the code to $host."
        echo "Installing the packages on $host."
        run_on "$host" "
            apt-get update
            apt-get install -y rclone
            getent passwd kv-store >/dev/null ||
                useradd --system --home-dir /var/lib/kv-store --shell /usr/sbin/nologin kv-store
            install -d -m 700 /etc/kv-store
            cp /opt/kv-store/next/deploy/kv-store.service /etc/systemd/system/
        " && prepare_code "$host" && switch_code "$host" || fail "the installation on $host has failed."
        scp -q "certs/$host"/* "root@$host:/etc/kv-store/" && copy_settings "$host" /etc/kv-store.toml ||
            fail "could not copy the certificate and the settings to $host."
    done
}

configure() {  # HOST...
    need_program kv-cluster
    need_settings
    need_same_roles "$@"
    need_spare_node "$1"
    for host; do
        copy_settings "$host" /etc/kv-store.new.toml || fail "could not copy the settings to $host."
        check_settings "$host" . /etc/kv-store.new.toml ||
            fail "$host refuses the new settings, so no node was restarted." \
                "It already has the files of nodes/, and so do the hosts before it."
    done
    for host; do
        run_on "$host" "mv /etc/kv-store.new.toml /etc/kv-store.toml" || fail "could not replace the settings on $host."
        stop_node "$host"
        start_node "$host"
    done
}

upgrade() {  # COMMIT HOST...
    local commit=$1
    shift
    need_program kv-cluster
    need_commit "$commit"
    need_supported_version "$@"
    need_spare_node "$1"
    for host; do
        stage_code "$host" "$commit" && prepare_code "$host" ||
            fail "could not install $commit on $host, so no node was restarted."
        check_settings "$host" next /etc/kv-store.toml ||
            fail "$commit refuses the settings of $host, so no node was restarted. Correct them first." \
                "The packages of its requirements.txt may already be installed there."
    done
    if (($# > 1)) && ! is_any_running "$@"; then
        upgrade_stopped_nodes "$commit" "$@"
        return
    fi
    for host; do
        # A running node starts its script worker and its backups from its files, so it stops before they change.
        stop_node "$host"
        switch_code "$host" ||
            fail "could not install $commit on $host, so its node is stopped, and its code may be half replaced." \
                "Repeat this command, with this commit or the old one, and name $host first."
        start_node "$host"
        echo "$host runs $commit."
    done
}

upgrade_stopped_nodes() {  # COMMIT HOST...
    # No node is ready before a majority runs, so all of them start before the first wait.
    local commit=$1
    shift
    for host; do
        switch_code "$host" || fail "could not install $commit on $host, so no node was started. Repeat this command."
    done
    for host; do
        run_on "$host" "systemctl start kv-store" || fail "could not start the node on $host."
    done
    for host; do
        wait_for "$host" || fail "the cluster is not healthy after its start. Read 'journalctl -u kv-store' on $host."
        echo "$host runs $commit."
    done
    need_dependencies "$1"
}

restore() {  # EXTRA_SETTING FILE HOST...
    local extra_setting=$1 file=$2
    shift 2
    need_program kv-cluster
    need_settings
    echo "Verifying $file, and copying it to the nodes."
    kv-cluster verify "$file" >/dev/null || fail "$file is not an intact backup. No node was stopped."
    need_same_roles "$@"
    for host; do
        scp -q "$file" "root@$host:/srv/restore.kv" && run_on "$host" "chown kv-store /srv/restore.kv" ||
            fail "could not give $file to the user kv-store on $host. No node was stopped."
    done
    # All nodes stop before any starts. Otherwise a new node could join what is left of an earlier restore.
    for host; do
        echo "Waiting until the node on $host has stopped."
        run_on "$host" "systemctl stop kv-store" || fail "could not stop the node on $host. No data was moved."
    done
    for host; do
        # The directory itself stays, because it may be a mount point. A second try completes the first one's move.
        run_on "$host" '
            old=/var/lib/kv-store.before-unfinished
            mkdir -p -m 700 /var/lib/kv-store $old
            find /var/lib/kv-store -mindepth 1 -maxdepth 1 ! -name lost+found -exec mv --backup=numbered -t $old {} +
            mv -T $old $(mktemp -d /var/lib/kv-store.before-$(date +%Y%m%dT%H%M)-XXXXXX)
        ' || fail "could not move all old data aside on $host. Do not start its node on the remaining files." \
            "Make room in /var/lib, and run this command again."
    done
    for host; do
        scp -q kv-store.toml "root@$host:/etc/" && run_on "$host" "
            printf '\n%s\n' 'restore-from = \"/srv/restore.kv\"' '$extra_setting' >> /etc/kv-store.toml
            systemctl enable --quiet --now kv-store
        " || fail "could not start the node on $host."
    done
    echo "The old data is in /var/lib/kv-store.before-*. Waiting for the new cluster;" \
        "'journalctl -u kv-store' on a node shows its progress."
    # With these settings, a node that later loses its disk would need the file, or might restore it again.
    local cleanup="copy kv-store.toml to /etc/ on each node, and delete /srv/restore.kv there."
    # A node that waits while another one restores the backup shows no progress of its own, so each gets an hour.
    local STALLED_ROUNDS_MAX=360
    for host; do
        wait_for "$host" || fail "the restore has not finished. 'journalctl -u kv-store' on $host says why." \
            "If clients have written since, do not repeat this command: it starts from the backup again." \
            "Once the restore has finished, or you have stopped the nodes to give it up, $cleanup"
    done
    for host; do
        scp -q kv-store.toml "root@$host:/etc/" && run_on "$host" "rm -f /srv/restore.kv" ||
            fail "the data is restored, but $host still has the restore's settings. To remove them, $cleanup"
    done
    echo "$file is restored. Now restart every kv-proxy."
}

last_entry() {  # FILE
    kv-cluster verify "$1" | sed -n 's/.*after entry \([0-9]*\).*/\1/p'
}

keep_newer() {  # FILE BUCKET
    local file=$1 bucket=$2 cluster_id newest saved_entry bucket_entry
    need_program kv-cluster
    need_program rclone
    saved_entry=$(last_entry "$file") || fail "$file is not an intact backup."
    # Entry numbers compare only within one cluster. Without a majority, status exits with 1.
    cluster_id=$( (kv-cluster status --json || true) | sed -n 's/.*"cluster_id": "\(.*\)".*/\1/p' | tail -n 1)
    [[ $cluster_id ]] || fail "no node answers with the cluster's id. Fetch the newest backup yourself," \
        "and compare the times that 'kv-cluster verify' prints for both files."
    newest=$(rclone lsf "$bucket" | grep "$cluster_id" | sort | tail -n 1) ||
        fail "found no backup of the cluster $cluster_id in $bucket. $file is unchanged."
    echo "Fetching $newest, to compare it with $file."
    rclone copyto "$bucket/$newest" "$file.bucket" && bucket_entry=$(last_entry "$file.bucket") ||
        fail "could not fetch an intact $newest. $file is unchanged."
    if ((bucket_entry > saved_entry)); then
        cp "$file" "$file.survivor"
        mv "$file.bucket" "$file"
        echo "The backup was newer, and is now $file. The survivor's data is in $file.survivor."
    else
        rm "$file.bucket"
        echo "The survivor has everything that the backup has."
    fi
}

(($# >= 1)) || fail_with_usage
for argument; do
    case $argument in
        -h | --help) usage; exit ;;
        --version) sed -n 's/^VERSION: .*"\(.*\)"$/nodes.sh \1/p' "$CLONE/kvstore/version.py"; exit ;;
        -*) fail_with_usage ;;
    esac
done
command=$1
shift
case $command in
    install)       (($# >= 1)) || fail_with_usage; install_nodes "$@" ;;
    configure)     (($# >= 1)) || fail_with_usage; configure "$@" ;;
    upgrade)       (($# >= 2)) || fail_with_usage; upgrade "$@" ;;
    restore)       (($# >= 2)) || fail_with_usage; restore "" "$@" ;;
    restore-alone) (($# == 2)) || fail_with_usage; restore "primary = true" "$@" ;;
    keep-newer)    (($# == 2)) || fail_with_usage; keep_newer "$@" ;;
    *)             fail_with_usage ;;
esac

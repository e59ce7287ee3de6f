#!/bin/bash
# Checks out a release by its version, or tags all releases. It needs no tags, because CHANGELOG.md names the commits.
set -euo pipefail

usage() {
    cat <<'END_OF_TEXT'
Usage: releases.sh COMMAND ARGUMENTS

  checkout VERSION
      Check out this release in the clone that holds this script.
  tags
      Give each release a tag such as v0.13.0. No existing tag is moved.

The releases are those in the CHANGELOG of the commit that is checked out. So
first run "git checkout main && git pull".
END_OF_TEXT
}

fail() {
    echo "releases.sh: $*" >&2
    exit 1
}

# Prints "VERSION COMMIT" for each release, newest first. A commit can't contain its own hash, so the newest release
# names none until the next section begins. Its COMMIT is then "line:N", where N is the line that dates it.
list_releases() {
    git show HEAD:./CHANGELOG.md | awk '
        /^## / { version = $2; sections++ }
        /^(Released|The first release,) on / {
            if (sub(/.* as commit /, "")) { sub(/[^0-9a-f].*/, ""); print version, $0 }
            else if (sections == 1) print version, "line:" NR
        }
    '
}

resolve() {  # VERSION COMMIT
    local commit=$2
    # The release is the commit that wrote its date. If a shallow clone ends too early to tell, the hash begins with "^".
    [[ $commit != line:* ]] || commit=$(git blame -l -s -L "${commit#line:},+1" HEAD -- CHANGELOG.md | cut -d ' ' -f 1)
    [[ $commit != ^* ]] && git rev-parse --quiet --verify "$commit^{commit}" ||
        fail "this clone lacks the commit of $1. If it is shallow, run 'git fetch --unshallow'."
}

check_out() {  # VERSION
    local version commit
    while read -r version commit; do
        if [[ $version == "${1#v}" ]]; then
            commit=$(resolve "$version" "$commit")
            git checkout --quiet --detach "$commit"
            echo "Checked out $version, commit ${commit:0:8}."
            git diff --quiet HEAD || echo "releases.sh: your uncommitted changes are still in the files. 'git stash' puts them aside." >&2
            return
        fi
    done <<<"$RELEASES"
    local advice="For a newer one, first run 'git checkout main && git pull'."
    if git grep -qF "## ${1#v}" HEAD -- CHANGELOG.md; then
        advice="If ${1#v} is not released yet, the branch main has what there is of it."
    fi
    fail "$1 is not a release. The CHANGELOG here has: $(cut -d ' ' -f 1 <<<"$RELEASES" | xargs). $advice"
}

create_tags() {
    local version commit tagged wrong=
    while read -r version commit; do
        commit=$(resolve "$version" "$commit")
        if ! tagged=$(git rev-parse --quiet --verify "refs/tags/v$version^{commit}"); then
            git tag "v$version" "$commit"
            echo "Tagged ${commit:0:8} as v$version."
        elif [[ $tagged != "$commit" ]]; then
            wrong+=" v$version"
        fi
    done <<<"$RELEASES"
    [[ -z $wrong ]] || fail "these tags differ from the CHANGELOG, and were not moved:$wrong." \
        "To replace one, delete it with 'git tag -d', and run this again."
}

cd "$(dirname "$(dirname "$(realpath "$0")")")"
case "$#:${1-}" in
    1:-h | 1:--help) usage; exit ;;
    1:--version)     sed -n 's/^VERSION: .*"\(.*\)"$/releases.sh \1/p' kvstore/version.py; exit ;;
    2:checkout)      command=(check_out "$2") ;;
    1:tags)          command=(create_tags) ;;
    *)               usage >&2; exit 2 ;;
esac
RELEASES=$(list_releases) || fail "$PWD is not a git clone of KV Store."
"${command[@]}"

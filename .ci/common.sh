# Shared by the scripts in this directory. Must work with bash 3.2, which macOS ships.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

target=${CARGO_TARGET_DIR:-$PWD/target}
tools=${STREAMLANE_TOOLS:-$target/tools}

has() { command -v "$1" >/dev/null; }

# phase NAME COMMAND...: runs the command and prints its duration.
phase() {
    local name=$1 start=$SECONDS
    shift
    echo "=== $name"
    "$@"
    echo "=== $name: $((SECONDS - start)) s"
}

# Makes every run check the same random inputs, so that a change fails only for its own faults. .ci/extended tries new ones.
use_fixed_seeds() { export STREAMLANE_SEED=${STREAMLANE_SEED:-1} PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}; }

# Disables debug information and incremental compilation.
use_fast_builds() { export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0} CARGO_PROFILE_DEV_DEBUG=${CARGO_PROFILE_DEV_DEBUG:-0}; }

# Servers sync their files to disk, which blocks them while other processes write. In a container, /dev/shm is usually
# too small, and noexec would break the documentation tests.
use_memory_for_files() {
    if findmnt --bytes --output AVAIL,OPTIONS --mountpoint /dev/shm 2>/dev/null |
        awk 'END { exit !($1 > 4e9 && $2 !~ /noexec/) }'; then
        export TMPDIR=/dev/shm
    fi
}

# skip REASON: reports a check that cannot run here, and adds it to $skipped. In CI, that is a failure.
skipped=
skip() {
    if [ "${CI:-}" = true ]; then
        echo "error: $1" >&2
        exit 1
    fi
    echo "skipped: $1" >&2
    [[ $skipped == *"$1"* ]] || skipped=${skipped:+$skipped; }$1
}

# conclude RESULT: prints the last line of a script that has not failed.
conclude() {
    if [ -z "$skipped" ]; then
        echo "=== $1 in $SECONDS s"
    else
        echo "=== nothing failed in $SECONDS s, but some checks were skipped: $skipped"
    fi
}

# apt_install PACKAGE...: installs Debian packages without starting their services. Requires root.
apt_install() (
    [ "$(id -u)" = 0 ] && has apt-get || exit 1
    policy=/usr/sbin/policy-rc.d
    if [ ! -e $policy ]; then
        trap 'rm -f $policy' EXIT
        printf '#!/bin/sh\nexit 101\n' >$policy
        chmod +x $policy
    fi
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends "$@"
)

# conda_install NAME PACKAGE...: installs conda-forge packages into $tools/NAME.
conda_install() {
    local prefix=$tools/$1
    shift
    [ -e "$prefix/.installed" ] || {
        has micromamba &&
            micromamba create --quiet --yes --prefix "$prefix" --override-channels -c conda-forge "$@" &&
            touch "$prefix/.installed"
    }
}

# Selects the server for tests and the demo, and installs Redis if there is none.
require_server() {
    if [ -n "${STREAMLANE_TEST_SERVER:-}" ] || has redis-server; then
        return
    elif has valkey-server; then
        export STREAMLANE_TEST_SERVER=valkey-server
    elif ! apt_install redis-server; then
        echo "redis-server was not found. Install it and run this command again:" >&2
        echo "  Debian, Ubuntu:  sudo apt-get install redis-server" >&2
        echo "  macOS:           brew install redis" >&2
        exit 1
    fi
}

# Installs the other programs that the tests run.
require_test_tools() {
    has redis-cli || apt_install redis-tools || skip "cannot test the documented procedures (requires redis-cli)"
    has openssl || apt_install openssl || skip "cannot test the production set-up (requires openssl)"
    # The conda-forge package of Prometheus does not include promtool.
    has promtool || apt_install prometheus || skip "cannot check metrics (requires promtool)"
    has chromium || apt_install chromium || skip "cannot test the dashboard in a browser (requires chromium)"
    python3 -c 'import redis, xxhash' 2>/dev/null || apt_install python3-redis python3-xxhash ||
        skip "cannot run the Python client (requires the Python packages redis and xxhash)"
}

# with_server PRODUCT VERSION COMMAND...: runs the command against a server from conda-forge.
with_server() {
    local product=$1 version=$2
    shift 2
    if conda_install "$product-$version" "$product-server=$version"; then
        STREAMLANE_TEST_SERVER=$tools/$product-$version/bin/$product-server phase "$product $version" "$@"
    else
        skip "cannot install $product $version (requires micromamba)"
    fi
}

# check_links DIRECTORY: checks the pages that rustdoc has written there, and the Markdown files.
check_links() {
    if has python3 || apt_install python3; then
        python3 .ci/check_links.py "$@"
    else
        skip "cannot check links (requires python3)"
    fi
}

# Only the harness is quiet, so cargo names each test binary, and its result then has the seconds.
# Some tests panic on purpose, and symbolizing their backtraces takes seconds.
cargo_test_with() {
    [[ " $* " == *" -- "* ]] || set -- "$@" --
    RUST_BACKTRACE=0 cargo test --locked --no-fail-fast "$@" --quiet
}
cargo_test() { cargo_test_with --all-features "$@"; }

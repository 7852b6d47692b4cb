#!/usr/bin/env bash
# Tests the Java client's jar. With MERIDIAN_BIN, the live tests and the guide's examples run too.
#   test.sh lint          Checkstyle, and javac's warnings as errors
#   test.sh package DIR   writes the jar, its POM, its sources and its Javadoc to DIR
#   test.sh install       uses the package in new Maven projects: beside other gRPC and Netty versions, and in Spring Boot
#   test.sh agent|bench   builds the conformance agent or the benchmark, and prints its command line
set -euo pipefail
: "${MERIDIAN_BUILD:?run this by make}"
[[ "${1:-}" != package ]] || package_dir=$(realpath -m "${2:?usage: test.sh package DIR}")
cd "$(dirname "$0")"
root=$(realpath ../../..)
out=$MERIDIAN_BUILD/java
name=meridian-client-0.4.0
jar=$out/target/$name.jar
quick=(-XX:TieredStopAtLevel=1 -XX:+UseSerialGC)
export MAVEN_OPTS="${quick[*]} ${MAVEN_OPTS:-}"

skip() {
    printf 'SKIPPED: the Java client: %s\n' "$1"
    exit 0
}
for tool in javac mvn; do
    command -v "$tool" >/dev/null || skip "this machine has no $tool"
done
mkdir -p "$out"
work=$(mktemp -d)
source ../../../infra/testing/dev-cluster.sh
trap 'stop_dev; rm -rf "$work"' EXIT

# cached STEP PATH... -- COMMAND...: runs the command unless it has succeeded on the same file contents. Concurrent runs wait.
cached() {
    local stamp=$out/$1.stamp paths=() digest
    shift
    while [[ $1 != -- ]]; do
        paths+=("$1")
        shift
    done
    shift
    digest=$(find "${paths[@]}" test.sh -type f -print0 | sort -z | xargs -0 cat | cksum)
    (
        flock 9
        if [[ ! -f $stamp || $(<"$stamp") != "$digest" ]]; then
            rm -f "$stamp"
            "$@" >&2 9>&-
            echo "$digest" >"$stamp"
        fi
    ) 9>"$stamp.lock"
}

download() {
    rm -rf "$2"
    mvn -q -B -f "$1" org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies -DoutputDirectory="$2"
}

build_jar() {
    rm -rf "$out/target"
    mvn -q -B -Dtarget.dir="$out/target" -Dmaven.compiler.failOnWarning=true package
}

# compile DIR CLASSPATH SOURCE...
compile() {
    rm -rf "$1"
    javac "${quick[@]/#/-J}" -encoding UTF-8 -proc:none -Xlint:all,-try,-path,-classfile -Werror -d "$1" -cp "$2" "${@:3}"
}

build_client() {
    cached jar pom.xml src/main "$root/proto" -- build_jar
}

build_tests() {
    build_client
    cached tests-jars tools/tests.xml -- download tools/tests.xml "$out/tests-jars"
    mkdir -p "$work/guide"
    awk -v dir="$work/guide" -f tools/guide.awk "$root/docs/develop/java.md"
    cached tests "$jar" tools/tests.xml src/test "$work/guide" -- \
        compile "$out/tests" "$jar:$out/tests-jars/*" src/test/java/meridian/client/*.java "$work"/guide/*.java
}

build_bench() {
    build_client
    cached bench-jars "$root/benches/clients/java/pom.xml" -- download "$root/benches/clients/java/pom.xml" "$out/bench-jars"
    cached bench "$jar" "$root/benches/clients/java" -- compile "$out/bench" "$jar:$out/bench-jars/*" "$root"/benches/clients/java/*.java
}

start_cluster() {
    start_dev "$MERIDIAN_BIN" "$work/cluster" --secure --regions us --nodes 1 ${MERIDIAN_PORTS:+--base-port "$MERIDIAN_PORTS"}
    unset MERIDIAN_ENDPOINT MERIDIAN_CONTEXT MERIDIAN_API_KEY MERIDIAN_API_KEY_FILE
}

package() {
    build_client
    cached main-jars pom.xml -- download pom.xml "$out/main-jars"
    mkdir -p "$1"
    cp "$jar" "$out/target/$name.pom" "$1"
    jar cf "$1/$name-sources.jar" -C src/main/java .
    javadoc "${quick[@]/#/-J}" -quiet -notimestamp --no-fonts -encoding UTF-8 -Xdoclint:all,-missing -Werror -d "$1/docs" \
        -cp "$out/target/classes:$out/main-jars/*" src/main/java/meridian/client/*.java
    jar cf "$1/$name-javadoc.jar" -C "$1/docs" .
}

case ${1:-} in
lint)
    build_tests
    cached lint-jars tools/lint.xml -- download tools/lint.xml "$out/lint-jars"
    sources=(src examples/spring-boot/src "$root/benches/clients/java")
    cached lint tools "${sources[@]}" -- \
        java "${quick[@]}" -cp "$out/lint-jars/*" com.puppycrawl.tools.checkstyle.Main -c tools/checkstyle.xml "${sources[@]}"
    ;;
agent)
    build_tests
    printf '["java", "%s", "%s", "-cp", "%s", "meridian.client.ConformanceAgent"]\n' "${quick[@]}" "$out/tests:$jar:$out/tests-jars/*"
    ;;
bench)
    build_bench
    printf '["java", "-Xmx256m", "-cp", "%s", "Benchmark"]\n' "$out/bench:$jar:$out/bench-jars/*"
    ;;
package)
    package "$package_dir"
    ;;
install)
    [[ -n ${MERIDIAN_BIN:-} ]] || skip 'MERIDIAN_BIN is not set'
    package "$work/package"
    mkdir "$work/app"
    cp tools/conflicts.xml "$work/app/pom.xml"
    cp -r examples/spring-boot "$work"
    awk -v dir="$work/app" -f tools/guide.awk "$root/docs/develop/java.md"
    start_cluster
    cd "$work/app"
    mvn -q -B org.apache.maven.plugins:maven-install-plugin:3.2.0:install-file -Dfile="$work/package/$name.jar" -DpomFile="$work/package/$name.pom"
    download pom.xml "$work/app/lib"
    java "${quick[@]}" -cp "lib/$name.jar" Example1.java
    java "${quick[@]}" -cp "$(printf '%s:' lib/[!m]*.jar)lib/$name.jar" Example1.java
    cd "$work/spring-boot"
    mvn -q -B package
    timeout 120 java "${quick[@]}" -jar target/orders.jar --demo | grep 'billed order-17'
    ;;
'')
    build_tests
    filter=()
    if [[ -n ${MERIDIAN_BIN:-} ]]; then
        start_cluster
    else
        echo 'SKIPPED: the Java client against a live cluster: MERIDIAN_BIN is not set'
        filter=(--exclude-tag live)
    fi
    java "${quick[@]}" -cp "$out/tests:$jar:$out/tests-jars/*" org.junit.platform.console.ConsoleLauncher execute --disable-banner \
        --disable-ansi-colors --fail-if-no-tests --select-package meridian.client --config junit.jupiter.execution.timeout.default=120s "${filter[@]}"
    ;;
*)
    echo "unknown command $1: expected lint, package, install, agent or bench" >&2
    exit 2
    ;;
esac

#!/usr/bin/env bash
# Tests Kafka's console tools, and thereby its Java client, against the listeners at $KAFKA_US and $KAFKA_EU. Called by ../test.sh.
# Arguments: the directory of Kafka's jars, and `plain`, or `secure` if the nodes require authentication.
set -euo pipefail
jars=$1
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cat >"$scratch/client" <<END
${MERIDIAN_API_KEY:+security.protocol=SASL_SSL
ssl.truststore.type=PEM
ssl.truststore.location=$MERIDIAN_TLS_CA
sasl.mechanism=PLAIN
sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required username="whoever" password="$MERIDIAN_API_KEY";}
END

# Each tool runs in its own JVM. Reusing the classes that the first one loaded halves the start-up time.
java=(java -Xmx256m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Xlog:disable -cp "$jars/*")
loaded=$jars/tools.jsa

# Runs a tool with the client settings. All tools take them through the same options.
kafka() {
    "${java[@]}" -XX:SharedArchiveFile="$loaded" "$1" \
        --bootstrap-server "${at:-$KAFKA_US}" --command-config "$scratch/client" "${@:2}"
}
tools=org.apache.kafka.tools
topics() { kafka $tools.TopicCommand "$@"; }
configs() { kafka kafka.admin.ConfigCommand --entity-type topics --entity-name "$@"; }
groups() { kafka $tools.consumer.group.ConsumerGroupCommand "$@"; }
acls() { kafka $tools.AclCommand "$@"; }
produce() { kafka $tools.ConsoleProducer --reader-property parse.key=true --topic "$@"; }
consume() { kafka $tools.consumer.ConsoleConsumer --from-beginning --timeout-ms 30000 --topic "$@"; }

# Checks that a command succeeds and that its output, joined into one line, matches a regular expression.
expect_output() {
    if "${@:2}" >"$scratch/said" 2>&1 && tr '\n' ' ' <"$scratch/said" | grep -Eq -- "$1"; then
        return
    fi
    printf 'Kafka: "%s" does not say %s, but:\n' "${*:2}" "$1" >&2
    cat "$scratch/said" >&2
    exit 1
}

[[ -e $loaded ]] || "${java[@]}" -XX:ArchiveClassesAtExit="$loaded" \
    $tools.TopicCommand --bootstrap-server "$KAFKA_US" --command-config "$scratch/client" --list >/dev/null

if [[ "$2" == secure ]]; then
    expect_output 'Created topic parcels' topics --create --topic parcels
    expect_output 'principal=User:ada@example.com, host=\*, operation=READ' \
        acls --add --allow-principal User:ada@example.com --consumer --topic parcels --group '*'
    expect_output 'name=parcels.*User:ada@example.com' acls --list --topic parcels
    acls --remove --force --topic parcels
    exit
fi

expect_output 'Created topic bills' topics --create --topic bills --partitions 3 --config retention.ms=3600000
expect_output 'PartitionCount: 3.*retention.ms=3600000' topics --describe --topic bills
topics --alter --topic bills --partitions 4
expect_output 'Completed updating config' configs bills --alter --add-config retention.bytes=1000000
expect_output 'retention.bytes=1000000' configs bills --describe

seq 100 | sed 's/.*/key&\t&/' | produce bills
for protocol in classic consumer; do
    consume bills --group "$protocol" --command-property "group.protocol=$protocol" --max-messages 100 2>/dev/null | sort -n >"$scratch/read"
    diff "$scratch/read" <(seq 100)
done
expect_output 'bills +0 +([0-9]+) +\1 +0 .*bills +3 +([0-9]+) +\2 +0 ' groups --describe --group consumer
expect_output 'bills +0 +0 ' groups --reset-offsets --to-earliest --execute --group classic --topic bills
expect_output 'total of 100 messages' consume bills --group classic --max-messages 100
expect_output 'successful' groups --delete --group classic --group consumer

# Events published in one region appear as a separate topic in the other.
at=$KAFKA_EU expect_output 'total of 100 messages' consume us.bills --max-messages 100
expect_output '(^| )20000 records sent' kafka $tools.ProducerPerformance --topic bills --num-records 20000 --record-size 200 --throughput -1
expect_output 'bills:0:[1-9]' kafka $tools.GetOffsetShell --topic bills
topics --delete --topic bills

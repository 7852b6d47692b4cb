#!/usr/bin/env bash
# Kafka's own console tools, and with them its Java client, with the listeners at $KAFKA_US and $KAFKA_EU. The arguments are the folder of Kafka's
# jars and `plain`, or `secure` where nodes ask who calls. Run it by ../test.sh.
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

# Each tool is a JVM of its own. They start in half the time with what the first one has loaded.
java=(java -Xmx256m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Xlog:disable -cp "$jars/*")
loaded=$jars/tools.jsa

# Runs a tool with the client's settings, which they all name alike.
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

# Checks that a command succeeds, and says something: a regular expression, to which all lines are one.
says() {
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
    says 'Created topic parcels' topics --create --topic parcels
    says 'principal=User:ada@example.com, host=\*, operation=READ' \
        acls --add --allow-principal User:ada@example.com --consumer --topic parcels --group '*'
    says 'name=parcels.*User:ada@example.com' acls --list --topic parcels
    acls --remove --force --topic parcels
    exit
fi

says 'Created topic bills' topics --create --topic bills --partitions 3 --config retention.ms=3600000
says 'PartitionCount: 3.*retention.ms=3600000' topics --describe --topic bills
topics --alter --topic bills --partitions 4
says 'Completed updating config' configs bills --alter --add-config retention.bytes=1000000
says 'retention.bytes=1000000' configs bills --describe

seq 100 | sed 's/.*/key&\t&/' | produce bills
for protocol in classic consumer; do
    consume bills --group "$protocol" --command-property "group.protocol=$protocol" --max-messages 100 2>/dev/null | sort -n >"$scratch/read"
    diff "$scratch/read" <(seq 100)
done
says 'bills +0 +([0-9]+) +\1 +0 .*bills +3 +([0-9]+) +\2 +0 ' groups --describe --group consumer
says 'bills +0 +0 ' groups --reset-offsets --to-earliest --execute --group classic --topic bills
says 'total of 100 messages' consume bills --group classic --max-messages 100
says 'successful' groups --delete --group classic --group consumer

# What one region publishes is a topic of its own in the other.
at=$KAFKA_EU says 'total of 100 messages' consume us.bills --max-messages 100
says '^20000 records sent' kafka $tools.ProducerPerformance --topic bills --num-records 20000 --record-size 200 --throughput -1
says 'bills:0:[1-9]' kafka $tools.GetOffsetShell --topic bills
topics --delete --topic bills

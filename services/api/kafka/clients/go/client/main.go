// Command client is a franz-go producer or group consumer with default settings. ../../python/applications.py describes its arguments
// and output.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	mode, bootstrap, topic, name := os.Args[1], os.Args[2], os.Args[3], os.Args[4]
	options := []kgo.Opt{kgo.SeedBrokers(strings.Split(bootstrap, ",")...)}
	if mode == "consume" || mode == "committed" {
		options = append(options, kgo.ConsumerGroup(name), kgo.ConsumeTopics(topic))
	}
	if mode == "assign" || mode == "committed" {
		options = append(options, kgo.ConsumeTopics(topic), kgo.Rack(os.Getenv("CLIENT_RACK")), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	}
	isTransactional := mode == "transact"
	if isTransactional {
		options = append(options, kgo.TransactionalID(name))
	}
	client, err := kgo.NewClient(options...)
	check(err)
	ctx := context.Background()
	if isTransactional {
		check(client.BeginTransaction())
	}
	for mode != "produce" && !isTransactional {
		fetches := client.PollFetches(ctx)
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		fetches.EachRecord(func(record *kgo.Record) { report(record, nil) })
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if line := lines.Text(); isTransactional && (line == "commit" || line == "abort") {
			check(client.Flush(ctx))
			check(client.EndTransaction(ctx, line == "commit"))
			check(client.BeginTransaction())
			continue
		}
		client.Produce(ctx, &kgo.Record{Topic: topic, Key: []byte(name), Value: []byte(lines.Text())}, report)
	}
	check(client.Flush(ctx))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func report(record *kgo.Record, err error) {
	check(err)
	fmt.Printf("event %d %d %s %s\n", record.Partition, record.Offset, record.Key, record.Value)
}

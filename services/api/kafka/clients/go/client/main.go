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
	if mode == "consume" {
		options = append(options, kgo.ConsumerGroup(name), kgo.ConsumeTopics(topic))
	}
	if mode == "assign" {
		options = append(options, kgo.ConsumeTopics(topic), kgo.Rack(os.Getenv("CLIENT_RACK")), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	}
	client, err := kgo.NewClient(options...)
	if err != nil {
		log.Fatal(err)
	}
	ctx := context.Background()
	for mode != "produce" {
		fetches := client.PollFetches(ctx)
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		fetches.EachRecord(func(record *kgo.Record) { report(record, nil) })
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		client.Produce(ctx, &kgo.Record{Topic: topic, Key: []byte(name), Value: []byte(lines.Text())}, report)
	}
	if err := client.Flush(ctx); err != nil {
		log.Fatal(err)
	}
}

func report(record *kgo.Record, err error) {
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("event %d %d %s %s\n", record.Partition, record.Offset, record.Key, record.Value)
}

// Publishes the lines of a file like `meridian publish --text` and prints the throughput. benches/go.sh compares the two.
//
// Usage: go run ./internal/bench STREAM FILE
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"time"

	meridian "meridian.internal/meridian.git/services/sdk/go"
)

func run(ctx context.Context, stream, path string) error {
	client, err := meridian.Connect(ctx, meridian.Settings{})
	if err != nil {
		return err
	}
	defer client.Close()
	publisher, err := client.NewPublisher(ctx, stream, meridian.PublisherOptions{})
	if err != nil {
		return err
	}
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	startedAt, events := time.Now(), 0
	lines := bufio.NewScanner(file)
	for ; lines.Scan(); events++ {
		if _, err := publisher.Send(ctx, meridian.Event{Value: lines.Bytes()}); err != nil {
			return err
		}
	}
	if err := lines.Err(); err != nil {
		return err
	}
	if err := publisher.Close(ctx); err != nil {
		return err
	}
	fmt.Printf("%.0f\n", float64(events)/time.Since(startedAt).Seconds())
	return nil
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: bench STREAM FILE")
	}
	if err := run(context.Background(), os.Args[1], os.Args[2]); err != nil {
		log.Fatal(err)
	}
}

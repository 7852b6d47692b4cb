// Command consumer is a sarama or kafka-go group consumer. Its first argument names the library. ../../python/applications.py
// describes the other arguments and the output.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/IBM/sarama"
	"github.com/segmentio/kafka-go"
)

const eventFormat = "event %d %d %s %s\n"

func main() {
	consume := consumeWithSarama
	if os.Args[1] == "kafka-go" {
		consume = consumeWithKafkaGo
	}
	log.Fatal(consume([]string{os.Args[3]}, os.Args[4], os.Args[5]))
}

func consumeWithKafkaGo(brokers []string, topic, group string) error {
	reader := kafka.NewReader(kafka.ReaderConfig{Brokers: brokers, Topic: topic, GroupID: group, ErrorLogger: log.Default()})
	for {
		message, err := reader.ReadMessage(context.Background())
		if err != nil {
			return err
		}
		fmt.Printf(eventFormat, message.Partition, message.Offset, message.Key, message.Value)
	}
}

func consumeWithSarama(brokers []string, topic, group string) error {
	sarama.Logger = log.Default()
	config := sarama.NewConfig()
	if os.Args[2] == "committed" {
		config.Consumer.Offsets.Initial = sarama.OffsetOldest
		config.Consumer.IsolationLevel = sarama.ReadCommitted
	}
	member, err := sarama.NewConsumerGroup(brokers, group, config)
	for err == nil {
		err = member.Consume(context.Background(), []string{topic}, printer{})
	}
	return err
}

type printer struct{}

func (printer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		fmt.Printf(eventFormat, message.Partition, message.Offset, message.Key, message.Value)
		session.MarkMessage(message, "")
	}
	return nil
}

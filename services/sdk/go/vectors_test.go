// Checks batches, cursors and partitioning against the test vectors that all clients share.

package meridian

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"os"
	"reflect"
	"slices"
	"testing"
	"time"
)

const vectors = "../vectors/"

// hexBytes is a hex string in JSON. null decodes to nil.
type hexBytes []byte

func (h *hexBytes) UnmarshalJSON(text []byte) error {
	var digits *string
	if err := json.Unmarshal(text, &digits); err != nil || digits == nil {
		return err
	}
	bytes, err := hex.DecodeString(*digits)
	*h = append(hexBytes{}, bytes...)
	return err
}

func (h hexBytes) MarshalJSON() ([]byte, error) { return json.Marshal(hex.EncodeToString(h)) }

type vectorFile struct {
	Batches    map[string]hexBytes `json:"batches"`
	Cursors    []vectorCursor      `json:"cursors"`
	Partitions []vectorKey         `json:"partitions"`
}

type vectorCursor struct {
	Text Cursor `json:"text"`
	Is   struct {
		Stream uint64      `json:"stream"`
		Lanes  [][4]uint64 `json:"lanes"`
	} `json:"is"`
}

type vectorKey struct {
	Key   hexBytes    `json:"key"`
	Among [][2]uint32 `json:"among"`
}

func (c vectorCursor) position() *position {
	pos := &position{stream: c.Is.Stream, next: map[laneKey]uint64{}}
	for _, lane := range c.Is.Lanes {
		pos.next[laneKey{Origin{uint16(lane[0]), uint16(lane[1])}, uint32(lane[2])}] = lane[3]
	}
	return pos
}

func readJSON(t *testing.T, path string, into any) {
	t.Helper()
	text, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(text, into)
	}
	if err != nil {
		t.Fatal(err)
	}
}

func vectorEvents(t *testing.T) []Event {
	var rows []struct {
		Key       hexBytes            `json:"key"`
		Value     hexBytes            `json:"value"`
		Headers   [][]json.RawMessage `json:"headers"`
		Timestamp int64               `json:"timestamp_ms"`
	}
	readJSON(t, vectors+"events.json", &rows)
	var events []Event
	for _, row := range rows {
		event := Event{Key: row.Key, Value: row.Value, Time: time.UnixMilli(row.Timestamp)}
		for _, pair := range row.Headers {
			var name string
			var value hexBytes
			if json.Unmarshal(pair[0], &name) != nil || value.UnmarshalJSON(pair[1]) != nil {
				t.Fatalf("%s", pair)
			}
			event.Headers = append(event.Headers, Header{Key: name, Value: value})
		}
		events = append(events, event)
	}
	return events
}

var codecNames = map[string]Codec{"none": Uncompressed, "gzip": Gzip, "snappy": Snappy, "lz4": LZ4, "zstd": Zstd}

func writeVectors(t *testing.T, events []Event) {
	created := vectorFile{Batches: map[string]hexBytes{}}
	var builder batchBuilder
	var keys []string
	for _, event := range events {
		builder.add(&event)
		if event.Key != nil {
			keys = append(keys, string(event.Key))
		}
	}
	for name, codec := range codecNames {
		batch, err := builder.batch(codec, noProducer, &bytes.Buffer{})
		if err != nil {
			t.Fatal(err)
		}
		created.Batches[name] = batch
	}
	slices.Sort(keys)
	for _, key := range slices.Compact(keys) {
		row := vectorKey{Key: hexBytes(key)}
		for _, count := range []uint32{1, 3, 16, 1000} {
			row.Among = append(row.Among, [2]uint32{count, PartitionForKey([]byte(key), count)})
		}
		created.Partitions = append(created.Partitions, row)
	}
	var cursor vectorCursor
	cursor.Is.Stream, cursor.Is.Lanes = 9, [][4]uint64{{1, 2, 0, 1}, {1, 2, 1023, 1 << 40}, {3, 1, 0, 77}}
	cursor.Text = cursor.position().cursor()
	created.Cursors = []vectorCursor{cursor}
	text, err := json.MarshalIndent(created, "", "  ")
	if err == nil {
		err = os.WriteFile(vectors+"go.json", append(text, '\n'), 0o644)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// Clients of all languages read each other's batches and cursors, and send keys to the same partitions.
func TestVectors(t *testing.T) {
	events := vectorEvents(t)
	if os.Getenv("MERIDIAN_WRITE_VECTORS") != "" {
		writeVectors(t, events)
	}
	for _, client := range []string{"go.json", "rust.json", "python.json", "typescript.json", "java.json"} {
		var file vectorFile
		readJSON(t, vectors+client, &file)
		// The TypeScript client writes neither Snappy nor Zstandard.
		codecs := len(codecNames)
		if client == "typescript.json" {
			codecs -= 2
		}
		if len(file.Batches) != codecs {
			t.Errorf("%s has %d batches", client, len(file.Batches))
		}
		for codec, batch := range file.Batches {
			got, err := decodeEvents(batch)
			if err != nil || !reflect.DeepEqual(got, events) {
				t.Errorf("%s of %s: %v\n%v\n%v", codec, client, err, got, events)
			}
		}
		for _, row := range file.Partitions {
			for _, pair := range row.Among {
				if is := PartitionForKey(row.Key, pair[0]); is != pair[1] {
					t.Errorf("%x of %s belongs to %d of %d, and not to %d", row.Key, client, pair[1], pair[0], is)
				}
			}
		}
		for _, row := range file.Cursors {
			bytes, err := row.Text.Bytes()
			if err != nil {
				t.Fatal(err)
			}
			if pos, _ := readPosition(bytes); !reflect.DeepEqual(pos, row.position()) || pos.cursor() != row.Text {
				t.Errorf("%s of %s: %v", row.Text, client, pos)
			}
		}
	}
}

func decodeEvents(batch []byte) ([]Event, error) {
	events, err := readBatch(batch)
	if err != nil {
		return nil, err
	}
	var got []Event
	for {
		event, _, ok, err := events.next()
		if err != nil || !ok {
			return got, err
		}
		got = append(got, event)
	}
}

// The expected hashes come from Kafka's tests.
func TestMurmur(t *testing.T) {
	for key, hash := range map[string]int32{"21": -973932308, "foobar": -790332482, "a-little-bit-long-string": -985981536, "abc": 479470107} {
		if got := int32(murmur2([]byte(key))); got != hash {
			t.Errorf("%s: %d", key, got)
		}
	}
}

// A corrupt or truncated batch returns an error rather than panicking or yielding wrong events.
func TestRejectsCorruptBatches(t *testing.T) {
	var builder batchBuilder
	for _, event := range vectorEvents(t) {
		builder.add(&event)
	}
	for name, codec := range codecNames {
		batch, err := builder.batch(codec, noProducer, &bytes.Buffer{})
		if err != nil {
			t.Fatal(err)
		}
		for index := range batch {
			mangled := slices.Clone(batch)
			mangled[index] ^= 0x41
			if _, err := decodeEvents(mangled); err == nil && index >= lengthOffset && (index < lengthOffset+4 || index >= magicOffset) {
				t.Fatalf("%s with another byte at %d was read", name, index)
			}
			if _, err := decodeEvents(batch[:index]); err == nil {
				t.Fatalf("%s of %d bytes was read", name, index)
			}
		}
	}
}

// producerOf returns the producer ID and first sequence number of a batch.
func producerOf(batch []byte) (int64, int32) {
	return int64(binary.BigEndian.Uint64(batch[43:])), int32(binary.BigEndian.Uint32(batch[53:]))
}

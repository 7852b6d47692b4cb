// Encodes and decodes batches in Kafka's RecordBatch v2 format.

package meridian

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"time"
)

// Layout of Kafka's RecordBatch v2 (see services/common/batch/src/layout.rs): the header size, the size of the prefix that the length field
// excludes, and the field offsets.
const (
	batchHeaderBytes     = 61
	batchPrefixBytes     = 12
	lengthOffset         = 8
	magicOffset          = 16
	crcOffset            = 17
	attributesOffset     = 21
	firstTimestampOffset = 27
	producerOffset       = 43
	countOffset          = 57
	magic                = 2
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// batchBuilder encodes events into the records of a batch as they are added.
type batchBuilder struct {
	data  []byte
	count int32
	// Timestamp of the first event, and the highest timestamp, in Unix milliseconds.
	first, latest int64
}

func (r *batchBuilder) add(event *Event) {
	timestamp := event.Time.UnixMilli()
	if event.Time.IsZero() {
		timestamp = time.Now().UnixMilli()
	}
	if r.count == 0 {
		r.first, r.latest = timestamp, timestamp
	}
	r.latest = max(r.latest, timestamp)

	var scratch [3 * binary.MaxVarintLen64]byte
	head := append(scratch[:0], 0)
	head = binary.AppendVarint(head, timestamp-r.first)
	head = binary.AppendVarint(head, int64(r.count))
	length := len(head) + encodedSize(event.Key) + encodedSize(event.Value) + varintSize(len(event.Headers))
	for _, header := range event.Headers {
		length += varintSize(len(header.Key)) + len(header.Key) + encodedSize(header.Value)
	}
	r.data = binary.AppendVarint(r.data, int64(length))
	r.data = append(r.data, head...)
	r.data = appendBytes(r.data, event.Key)
	r.data = appendBytes(r.data, event.Value)
	r.data = binary.AppendVarint(r.data, int64(len(event.Headers)))
	for _, header := range event.Headers {
		r.data = binary.AppendVarint(r.data, int64(len(header.Key)))
		r.data = append(r.data, header.Key...)
		r.data = appendBytes(r.data, header.Value)
	}
	r.count++
}

func varintSize(number int) int {
	var scratch [binary.MaxVarintLen64]byte
	return binary.PutVarint(scratch[:], int64(number))
}

// encodedSize returns the number of bytes that appendBytes appends. Nil and empty slices are encoded differently.
func encodedSize(part []byte) int {
	if part == nil {
		return 1
	}
	return varintSize(len(part)) + len(part)
}

func appendBytes(to, part []byte) []byte {
	if part == nil {
		return binary.AppendVarint(to, -1)
	}
	return append(binary.AppendVarint(to, int64(len(part))), part...)
}

// producer holds the batch header fields with which a node deduplicates retries.
type producer struct {
	id       int64
	epoch    int16
	sequence int32
}

var noProducer = producer{id: -1, epoch: -1, sequence: -1}

// batch encodes a complete RecordBatch v2. It skips compression that saves less than 1/16 of the size.
func (r *batchBuilder) batch(codec Codec, owner producer, scratch *bytes.Buffer) ([]byte, error) {
	content, err := codec.compress(r.data, scratch)
	if err != nil {
		return nil, err
	}
	if len(content) > len(r.data)-len(r.data)/16 {
		content, codec = r.data, Uncompressed
	}
	batch := make([]byte, 0, batchHeaderBytes+len(content))
	batch = binary.BigEndian.AppendUint64(batch, 0)
	batch = binary.BigEndian.AppendUint32(batch, uint32(batchHeaderBytes-batchPrefixBytes+len(content)))
	// Leader epoch (-1), magic byte, and a placeholder for the checksum.
	batch = append(batch, 0xff, 0xff, 0xff, 0xff, magic, 0, 0, 0, 0)
	batch = binary.BigEndian.AppendUint16(batch, uint16(codecIDs[codec]))
	batch = binary.BigEndian.AppendUint32(batch, uint32(r.count-1))
	batch = binary.BigEndian.AppendUint64(batch, uint64(r.first))
	batch = binary.BigEndian.AppendUint64(batch, uint64(r.latest))
	batch = binary.BigEndian.AppendUint64(batch, uint64(owner.id))
	batch = binary.BigEndian.AppendUint16(batch, uint16(owner.epoch))
	batch = binary.BigEndian.AppendUint32(batch, uint32(owner.sequence))
	batch = binary.BigEndian.AppendUint32(batch, uint32(r.count))
	batch = append(batch, content...)
	binary.BigEndian.PutUint32(batch[crcOffset:], crc32.Checksum(batch[attributesOffset:], castagnoli))
	return batch, nil
}

// setProducer rewrites the producer fields and checksum of an encoded batch. The batch must not have been stored yet.
func setProducer(batch []byte, owner producer) {
	binary.BigEndian.PutUint64(batch[producerOffset:], uint64(owner.id))
	binary.BigEndian.PutUint16(batch[producerOffset+8:], uint16(owner.epoch))
	binary.BigEndian.PutUint32(batch[producerOffset+10:], uint32(owner.sequence))
	binary.BigEndian.PutUint32(batch[crcOffset:], crc32.Checksum(batch[attributesOffset:], castagnoli))
}

// batchReader iterates over the events of a batch. The events share the batch's memory.
type batchReader struct {
	rest  []byte
	count int32
	first int64
	base  uint64
}

// events returns a reader over the events added so far.
func (r *batchBuilder) events() batchReader {
	return batchReader{rest: r.data, count: r.count, first: r.first}
}

func readBatch(batch []byte) (batchReader, error) {
	if len(batch) < batchHeaderBytes {
		return batchReader{}, errTruncated
	}
	if length := int(binary.BigEndian.Uint32(batch[lengthOffset:])); batch[magicOffset] != magic || length != len(batch)-batchPrefixBytes {
		return batchReader{}, fmt.Errorf("invalid batch header: format %d, declared length %d bytes, actual length %d", batch[magicOffset], length, len(batch)-batchPrefixBytes)
	}
	stored, sum := binary.BigEndian.Uint32(batch[crcOffset:]), crc32.Checksum(batch[attributesOffset:], castagnoli)
	if stored != sum {
		return batchReader{}, fmt.Errorf("checksum mismatch: stored %08x, computed %08x", stored, sum)
	}
	content, err := decompress(int16(binary.BigEndian.Uint16(batch[attributesOffset:])), batch[batchHeaderBytes:])
	return batchReader{
		rest:  content,
		count: int32(binary.BigEndian.Uint32(batch[countOffset:])),
		first: int64(binary.BigEndian.Uint64(batch[firstTimestampOffset:])),
		base:  binary.BigEndian.Uint64(batch),
	}, err
}

var errTruncated = errors.New("the data is truncated or malformed")

// next returns the next event and its offset. ok is false after the last event.
func (r *batchReader) next() (event Event, offset uint64, ok bool, err error) {
	if r.count <= 0 {
		if len(r.rest) > 0 {
			err = fmt.Errorf("%d unexpected bytes after the last event", len(r.rest))
		}
		return event, 0, false, err
	}
	r.count--
	outer := fieldReader{rest: r.rest}
	record := fieldReader{rest: outer.bytes()}
	r.rest = outer.rest
	// Skip the record's unused attributes byte.
	record.take(1)
	event.Time = time.UnixMilli(r.first + record.varint())
	offset = r.base + uint64(record.varint())
	event.Key, event.Value = record.bytes(), record.bytes()
	count := record.varint()
	if count < 0 || count > int64(len(record.rest)) {
		return event, 0, false, errTruncated
	}
	if count > 0 {
		event.Headers = make([]Header, count)
	}
	for i := range event.Headers {
		event.Headers[i] = Header{Key: string(record.bytes()), Value: record.bytes()}
	}
	if outer.isMalformed || record.isMalformed || len(record.rest) > 0 {
		return event, 0, false, errTruncated
	}
	return event, offset, true, nil
}

// fieldReader decodes the fields of a record, and sets isMalformed if one is truncated or invalid.
type fieldReader struct {
	rest        []byte
	isMalformed bool
}

func (f *fieldReader) varint() int64 {
	number, size := binary.Varint(f.rest)
	if size <= 0 {
		f.isMalformed = true
		return 0
	}
	f.rest = f.rest[size:]
	return number
}

func (f *fieldReader) take(count int64) []byte {
	if count < 0 || count > int64(len(f.rest)) {
		f.isMalformed = true
		return nil
	}
	part := f.rest[:count:count]
	f.rest = f.rest[count:]
	return part
}

// bytes reads a length-prefixed field. A length of -1 means nil.
func (f *fieldReader) bytes() []byte {
	length := f.varint()
	if length == -1 {
		return nil
	}
	return f.take(length)
}

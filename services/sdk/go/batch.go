package meridian

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"time"
)

// Kafka's RecordBatch v2, as services/common/batch/src/layout.rs draws it: its head, what of that its length leaves out, and where its parts are.
const (
	batchHead        = 61
	beforeLength     = 12
	lengthAt         = 8
	magicAt          = 16
	crcAt            = 17
	attributesAt     = 21
	firstTimestampAt = 27
	producerAt       = 43
	countAt          = 57
	magic            = 2
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// records are events on their way into a batch, encoded as they come.
type records struct {
	gathered []byte
	count    int32
	// Milliseconds since 1970: of the first event, and the latest.
	first, latest int64
}

func (r *records) add(event *Event) {
	at := event.Time.UnixMilli()
	if event.Time.IsZero() {
		at = time.Now().UnixMilli()
	}
	if r.count == 0 {
		r.first, r.latest = at, at
	}
	r.latest = max(r.latest, at)

	var room [3 * binary.MaxVarintLen64]byte
	head := append(room[:0], 0)
	head = binary.AppendVarint(head, at-r.first)
	head = binary.AppendVarint(head, int64(r.count))
	length := len(head) + sizeOf(event.Key) + sizeOf(event.Value) + varintSize(len(event.Headers))
	for _, header := range event.Headers {
		length += varintSize(len(header.Key)) + len(header.Key) + sizeOf(header.Value)
	}
	r.gathered = binary.AppendVarint(r.gathered, int64(length))
	r.gathered = append(r.gathered, head...)
	r.gathered = appendBytes(r.gathered, event.Key)
	r.gathered = appendBytes(r.gathered, event.Value)
	r.gathered = binary.AppendVarint(r.gathered, int64(len(event.Headers)))
	for _, header := range event.Headers {
		r.gathered = binary.AppendVarint(r.gathered, int64(len(header.Key)))
		r.gathered = append(r.gathered, header.Key...)
		r.gathered = appendBytes(r.gathered, header.Value)
	}
	r.count++
}

func varintSize(number int) int {
	var room [binary.MaxVarintLen64]byte
	return binary.PutVarint(room[:], int64(number))
}

// sizeOf is what appendBytes appends. Nil is not the same as empty.
func sizeOf(part []byte) int {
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

// producer makes retries harmless.
type producer struct {
	id       int64
	epoch    int16
	sequence int32
}

var noProducer = producer{id: -1, epoch: -1, sequence: -1}

// batch makes a whole RecordBatch v2. Compression is left out where it saves next to nothing.
func (r *records) batch(codec Codec, of producer, room *bytes.Buffer) ([]byte, error) {
	content, err := codec.compress(r.gathered, room)
	if err != nil {
		return nil, err
	}
	if len(content) > len(r.gathered)-len(r.gathered)/16 {
		content, codec = r.gathered, Uncompressed
	}
	batch := make([]byte, 0, batchHead+len(content))
	batch = binary.BigEndian.AppendUint64(batch, 0)
	batch = binary.BigEndian.AppendUint32(batch, uint32(batchHead-beforeLength+len(content)))
	// No leader's epoch, and a checksum that comes last.
	batch = append(batch, 0xff, 0xff, 0xff, 0xff, magic, 0, 0, 0, 0)
	batch = binary.BigEndian.AppendUint16(batch, uint16(codecNumbers[codec]))
	batch = binary.BigEndian.AppendUint32(batch, uint32(r.count-1))
	batch = binary.BigEndian.AppendUint64(batch, uint64(r.first))
	batch = binary.BigEndian.AppendUint64(batch, uint64(r.latest))
	batch = binary.BigEndian.AppendUint64(batch, uint64(of.id))
	batch = binary.BigEndian.AppendUint16(batch, uint16(of.epoch))
	batch = binary.BigEndian.AppendUint32(batch, uint32(of.sequence))
	batch = binary.BigEndian.AppendUint32(batch, uint32(r.count))
	batch = append(batch, content...)
	binary.BigEndian.PutUint32(batch[crcAt:], crc32.Checksum(batch[attributesAt:], castagnoli))
	return batch, nil
}

// renumber makes a batch that is stored nowhere another producer's.
func renumber(batch []byte, of producer) {
	binary.BigEndian.PutUint64(batch[producerAt:], uint64(of.id))
	binary.BigEndian.PutUint16(batch[producerAt+8:], uint16(of.epoch))
	binary.BigEndian.PutUint32(batch[producerAt+10:], uint32(of.sequence))
	binary.BigEndian.PutUint32(batch[crcAt:], crc32.Checksum(batch[attributesAt:], castagnoli))
}

// reader gives the events of a batch one by one. They share its memory.
type reader struct {
	rest  []byte
	count int32
	first int64
	base  uint64
}

// events are those that are being gathered.
func (r *records) events() reader { return reader{rest: r.gathered, count: r.count, first: r.first} }

func readBatch(batch []byte) (reader, error) {
	if len(batch) < batchHead {
		return reader{}, errCutShort
	}
	if length := int(binary.BigEndian.Uint32(batch[lengthAt:])); batch[magicAt] != magic || length != len(batch)-beforeLength {
		return reader{}, fmt.Errorf("invalid batch header: format %d, declared length %d bytes, actual length %d", batch[magicAt], length, len(batch)-beforeLength)
	}
	said, sum := binary.BigEndian.Uint32(batch[crcAt:]), crc32.Checksum(batch[attributesAt:], castagnoli)
	if said != sum {
		return reader{}, fmt.Errorf("checksum mismatch: stored %08x, computed %08x", said, sum)
	}
	content, err := decompress(int16(binary.BigEndian.Uint16(batch[attributesAt:])), batch[batchHead:])
	return reader{
		rest:  content,
		count: int32(binary.BigEndian.Uint32(batch[countAt:])),
		first: int64(binary.BigEndian.Uint64(batch[firstTimestampAt:])),
		base:  binary.BigEndian.Uint64(batch),
	}, err
}

var errCutShort = errors.New("the data is truncated or malformed")

// next gives the next event with its offset; none once all were given.
func (r *reader) next() (event Event, offset uint64, ok bool, err error) {
	if r.count <= 0 {
		if len(r.rest) > 0 {
			err = fmt.Errorf("%d unexpected bytes after the last event", len(r.rest))
		}
		return event, 0, false, err
	}
	r.count--
	whole := fields{rest: r.rest}
	record := fields{rest: whole.bytes()}
	r.rest = whole.rest
	// Attributes, which say nothing.
	record.take(1)
	event.Time = time.UnixMilli(r.first + record.number())
	offset = r.base + uint64(record.number())
	event.Key, event.Value = record.bytes(), record.bytes()
	count := record.number()
	if count < 0 || count > int64(len(record.rest)) {
		return event, 0, false, errCutShort
	}
	if count > 0 {
		event.Headers = make([]Header, count)
	}
	for i := range event.Headers {
		event.Headers[i] = Header{Key: string(record.bytes()), Value: record.bytes()}
	}
	if whole.isBad || record.isBad || len(record.rest) > 0 {
		return event, 0, false, errCutShort
	}
	return event, offset, true, nil
}

// fields reads what a record is made of, and remembers whether that was there.
type fields struct {
	rest  []byte
	isBad bool
}

func (f *fields) number() int64 {
	number, size := binary.Varint(f.rest)
	if size <= 0 {
		f.isBad = true
		return 0
	}
	f.rest = f.rest[size:]
	return number
}

func (f *fields) take(count int64) []byte {
	if count < 0 || count > int64(len(f.rest)) {
		f.isBad = true
		return nil
	}
	part := f.rest[:count:count]
	f.rest = f.rest[count:]
	return part
}

// bytes are nil where the record says so.
func (f *fields) bytes() []byte {
	length := f.number()
	if length == -1 {
		return nil
	}
	return f.take(length)
}

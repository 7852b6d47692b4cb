package meridian

import (
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"maps"
	"slices"

	"github.com/cespare/xxhash/v2"
)

// Cursor is a position in a stream: all events before it have been delivered. It is plain text in the format that `meridian consume
// --print-cursor` prints, and is valid in every region. The empty string means no position.
type Cursor string

var cursorEncoding = base64.RawURLEncoding

// Bytes returns the binary form of the cursor, for use in gRPC requests.
func (c Cursor) Bytes() ([]byte, error) {
	bytes, err := cursorEncoding.DecodeString(string(c))
	if err == nil {
		_, err = readPosition(bytes)
	}
	if err != nil {
		return nil, &Error{Reason: ReasonBadCursor, Message: "invalid cursor: it is malformed or corrupt", Advice: advice[ReasonBadCursor], Code: 3}
	}
	return bytes, nil
}

// CursorOf validates a binary cursor from a gRPC response and returns its text form.
func CursorOf(bytes []byte) (Cursor, error) {
	cursor := Cursor(cursorEncoding.EncodeToString(bytes))
	if _, err := cursor.Bytes(); err != nil {
		return "", err
	}
	return cursor, nil
}

// IsAtStart reports whether no event precedes the cursor. It returns true for the empty cursor and false for a corrupt one.
func (c Cursor) IsAtStart() bool {
	bytes, _ := cursorEncoding.DecodeString(string(c))
	pos, err := readPosition(bytes)
	if err != nil {
		return c == ""
	}
	for _, next := range pos.next {
		if next > 0 {
			return false
		}
	}
	return true
}

type laneKey struct {
	origin    Origin
	partition uint32
}

// position is a decoded, mutable cursor: the next offset to read in each lane. services/common/types/src/cursor.rs defines the encoding.
type position struct {
	stream uint64
	next   map[laneKey]uint64
}

const (
	positionVersion       = 1
	positionHeaderBytes   = 13
	positionEntryBytes    = 16
	positionChecksumBytes = 8
)

func (o Origin) number() uint32 { return uint32(o.Region)<<16 | uint32(o.Incarnation) }

func (p *position) bytes() []byte {
	lanes := slices.SortedFunc(maps.Keys(p.next), func(a, b laneKey) int {
		return cmp.Or(cmp.Compare(a.origin.number(), b.origin.number()), cmp.Compare(a.partition, b.partition))
	})
	bytes := make([]byte, 0, positionHeaderBytes+positionEntryBytes*len(lanes)+positionChecksumBytes)
	bytes = append(bytes, positionVersion)
	bytes = binary.LittleEndian.AppendUint64(bytes, p.stream)
	bytes = binary.LittleEndian.AppendUint32(bytes, uint32(len(lanes)))
	for _, lane := range lanes {
		bytes = binary.LittleEndian.AppendUint32(bytes, lane.origin.number())
		bytes = binary.LittleEndian.AppendUint32(bytes, lane.partition)
		bytes = binary.LittleEndian.AppendUint64(bytes, p.next[lane])
	}
	return binary.LittleEndian.AppendUint64(bytes, xxhash.Sum64(bytes))
}

func (p *position) cursor() Cursor { return Cursor(cursorEncoding.EncodeToString(p.bytes())) }

func readPosition(bytes []byte) (*position, error) {
	if len(bytes) < positionHeaderBytes+positionChecksumBytes || bytes[0] != positionVersion {
		return nil, protocolError("the cursor is truncated or has an unsupported version")
	}
	body, sum := bytes[:len(bytes)-positionChecksumBytes], bytes[len(bytes)-positionChecksumBytes:]
	count := int(binary.LittleEndian.Uint32(body[9:]))
	if xxhash.Sum64(body) != binary.LittleEndian.Uint64(sum) || len(body) != positionHeaderBytes+count*positionEntryBytes {
		return nil, protocolError("the cursor has a wrong checksum or length")
	}
	p := &position{stream: binary.LittleEndian.Uint64(body[1:]), next: make(map[laneKey]uint64, count)}
	for entry := range slices.Chunk(body[positionHeaderBytes:], positionEntryBytes) {
		origin := binary.LittleEndian.Uint32(entry)
		lane := laneKey{Origin{Region: uint16(origin >> 16), Incarnation: uint16(origin)}, binary.LittleEndian.Uint32(entry[4:])}
		p.next[lane] = binary.LittleEndian.Uint64(entry[8:])
	}
	return p, nil
}

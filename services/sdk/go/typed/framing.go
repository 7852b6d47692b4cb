// Reads and writes Confluent's wire format. A schema ID is the byte 0x00 and a 32-bit big-endian number, or the byte 0x01 and a 16-byte
// GUID. It precedes the payload or is in a header. For Protobuf, the message indexes follow the ID.

package typed

import (
	"encoding/binary"
	"errors"
	"uuid"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	numberMagic = 0
	guidMagic   = 1
	// The registry accepts no schema that is nested more deeply.
	maxMessageDepth = 100
)

// schemaID is either a number or a GUID.
type schemaID struct {
	number uint32
	guid   uuid.UUID
}

func (id schemaID) request(tenant, subject string) *meridianv1.GetSchemaRequest {
	request := &meridianv1.GetSchemaRequest{Tenant: tenant, Subject: subject, Id: id.number, Serialized: true}
	if id.guid != uuid.Nil() {
		request.Guid = id.guid.String()
	}
	return request
}

func idHeader(isKey bool) string {
	if isKey {
		return "__key_schema_id"
	}
	return "__value_schema_id"
}

var (
	errNoID             = errors.New("no schema ID: expected 0x00 or 0x01 as the first byte")
	errInvalidID        = errors.New("the schema ID is truncated or zero")
	errMalformedIndexes = errors.New("the Protobuf message indexes after the schema ID are malformed")
)

// cutID splits data into a schema ID and the bytes after it.
func cutID(data []byte) (id schemaID, rest []byte, err error) {
	switch {
	case len(data) == 0 || data[0] != numberMagic && data[0] != guidMagic:
		return id, nil, errNoID
	case data[0] == numberMagic && len(data) > 4:
		id.number, rest = binary.BigEndian.Uint32(data[1:]), data[5:]
	case data[0] == guidMagic && len(data) > 16:
		id.guid, rest = uuid.UUID(data[1:17]), data[17:]
	}
	if id == (schemaID{}) {
		return id, nil, errInvalidID
	}
	return id, rest, nil
}

// appendIndexes appends a count and the indexes, as zigzag varints. A count of zero is short for the first message.
func appendIndexes(buffer []byte, indexes []int64) []byte {
	if len(indexes) == 1 && indexes[0] == 0 {
		return append(buffer, 0)
	}
	buffer = binary.AppendVarint(buffer, int64(len(indexes)))
	for _, index := range indexes {
		buffer = binary.AppendVarint(buffer, index)
	}
	return buffer
}

// cutIndexes splits data into message indexes and the bytes after them.
func cutIndexes(data []byte) ([]int64, []byte, error) {
	count, size := binary.Varint(data)
	if size <= 0 || count < 0 || count > maxMessageDepth {
		return nil, nil, errMalformedIndexes
	}
	indexes, rest := make([]int64, max(count, 1)), data[size:]
	for i := range count {
		if indexes[i], size = binary.Varint(rest); size <= 0 || indexes[i] < 0 {
			return nil, nil, errMalformedIndexes
		}
		rest = rest[size:]
	}
	return indexes, rest, nil
}

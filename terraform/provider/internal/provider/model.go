// Converts between the API's messages and scalar attributes, as the resource model describes.

package provider

import (
	_ "embed"
	"math"
	"reflect"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

//go:generate cp ../../../../services/tools/resources/model.txt .

//go:embed model.txt
var resourceModel string

// modelRow maps a field of a message to an attribute of some resources. model.txt explains the notation.
type modelRow struct {
	message, field, attribute, defaultValue string
	resources                               []string
}

var modelRows = func() (rows []modelRow) {
	var row modelRow
	for line := range strings.Lines(resourceModel) {
		line, _, _ = strings.Cut(line, "#")
		if words := strings.Fields(line); strings.HasPrefix(line, "[") {
			row.message, row.resources = strings.Trim(words[0], "[]"), words[1:]
		} else if len(words) == 4 {
			row.field = words[0]
			row.attribute, row.defaultValue, _ = strings.Cut(strings.TrimSuffix(words[3], "!"), "=")
			rows = append(rows, row)
		}
	}
	return rows
}()

// forEachAttribute visits the fields of a message, each with a pointer to its attribute in model, which points to a struct.
func forEachAttribute(model any, message protoreflect.MessageDescriptor, visit func(any, protoreflect.FieldDescriptor, modelRow)) {
	attributes := reflect.ValueOf(model).Elem()
	for _, attribute := range reflect.VisibleFields(attributes.Type()) {
		for _, row := range modelRows {
			if row.message == string(message.Name()) && row.attribute == attribute.Tag.Get("tfsdk") {
				visit(attributes.FieldByIndex(attribute.Index).Addr().Interface(), message.Fields().ByTextName(row.field), row)
			}
		}
	}
}

func enumPrefix(enum protoreflect.EnumDescriptor) string {
	return strings.TrimSuffix(string(enum.Values().ByNumber(0).Name()), "UNSPECIFIED")
}

// readMessage copies a message into the model. Equivalent texts keep the configuration's spelling.
func readMessage(model any, source proto.Message) {
	message := source.ProtoReflect()
	forEachAttribute(model, message.Descriptor(), func(attribute any, field protoreflect.FieldDescriptor, row modelRow) {
		value, isSet := message.Get(field), message.Has(field) || !field.HasPresence()
		switch attribute := attribute.(type) {
		case *types.Bool:
			if *attribute = types.BoolNull(); isSet {
				*attribute = types.BoolValue(value.Bool())
			}
		case *types.Int64:
			if *attribute = types.Int64Null(); isSet {
				*attribute = types.Int64Value(int64(min(value.Uint(), math.MaxInt64)))
			}
		case *types.String:
			text := ""
			if enum := field.Enum(); enum == nil {
				text = value.String()
			} else if value.Enum() == 0 {
				text = row.defaultValue
			} else if known := enum.Values().ByNumber(value.Enum()); known != nil {
				text = strings.ToLower(strings.TrimPrefix(string(known.Name()), enumPrefix(enum)))
			}
			*attribute = refreshedText(*attribute, text)
		}
	})
}

// writeMessage copies the model into target, and returns it. A null attribute clears its field.
func writeMessage[M proto.Message](model any, target M) M {
	message := target.ProtoReflect()
	forEachAttribute(model, message.Descriptor(), func(attribute any, field protoreflect.FieldDescriptor, _ modelRow) {
		message.Clear(field)
		switch attribute := attribute.(type) {
		case *types.Bool:
			if !attribute.IsNull() {
				message.Set(field, protoreflect.ValueOfBool(attribute.ValueBool()))
			}
		case *types.Int64:
			if !attribute.IsNull() {
				number := reflect.ValueOf(attribute.ValueInt64()).Convert(reflect.TypeOf(message.Get(field).Interface()))
				message.Set(field, protoreflect.ValueOf(number.Interface()))
			}
		case *types.String:
			if enum := field.Enum(); enum == nil {
				message.Set(field, protoreflect.ValueOfString(attribute.ValueString()))
			} else if known := enum.Values().ByName(protoreflect.Name(enumPrefix(enum) + strings.ToUpper(attribute.ValueString()))); known != nil {
				message.Set(field, protoreflect.ValueOfEnum(known.Number()))
			}
		}
	})
	return target
}

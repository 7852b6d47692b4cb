// Converts between the API's messages and scalar attributes, as the resource model describes.

package provider

import (
	_ "embed"
	"math"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework-validators/int64validator"
	"github.com/hashicorp/terraform-plugin-framework-validators/stringvalidator"
	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

//go:generate cp ../../../../services/tools/resources/model.txt .

//go:embed model.txt
var resourceModel string

// modelRow maps a field of a message to an attribute of some resources. model.txt explains the notation.
type modelRow struct {
	message, field, attribute, defaultValue, bounds string
	resources                                       []string
}

var modelRows = func() (rows []modelRow) {
	var row modelRow
	for line := range strings.Lines(resourceModel) {
		line, _, _ = strings.Cut(line, "#")
		if words := strings.Fields(line); strings.HasPrefix(line, "[") {
			row.message, row.resources = strings.Trim(words[0], "[]"), words[1:]
		} else if len(words) == 4 {
			row.field = words[0]
			_, row.bounds, _ = strings.Cut(words[1], ":")
			row.attribute, row.defaultValue, _ = strings.Cut(strings.TrimSuffix(words[3], "!"), "=")
			rows = append(rows, row)
		}
	}
	return rows
}()

// attributesOf returns pointers to the attributes of a model, by name. model points to a struct.
func attributesOf(model any) map[string]any {
	fields, attributes := reflect.ValueOf(model).Elem(), map[string]any{}
	for _, field := range reflect.VisibleFields(fields.Type()) {
		if name := field.Tag.Get("tfsdk"); name != "" {
			attributes[name] = fields.FieldByIndex(field.Index).Addr().Interface()
		}
	}
	return attributes
}

// forEachAttribute visits the fields of a message, each with a pointer to its attribute in model.
func forEachAttribute(model any, message protoreflect.MessageDescriptor, visit func(any, protoreflect.FieldDescriptor, modelRow)) {
	attributes := attributesOf(model)
	for _, row := range modelRows {
		if attribute := attributes[row.attribute]; attribute != nil && row.message == string(message.Name()) {
			visit(attribute, message.Fields().ByTextName(row.field), row)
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
		readField(attribute, message, field, row)
	})
}

// writeMessage copies the model into target, and returns it. A null attribute clears its field.
func writeMessage[M proto.Message](model any, target M) M {
	message := target.ProtoReflect()
	forEachAttribute(model, message.Descriptor(), func(attribute any, field protoreflect.FieldDescriptor, _ modelRow) {
		writeField(attribute, message, field)
	})
	return target
}

// readConfigured copies only the attributes that are configured, or are being imported and differ from their defaults.
func readConfigured(model any, source proto.Message, imported bool) {
	message := source.ProtoReflect()
	forEachAttribute(model, message.Descriptor(), func(attribute any, field protoreflect.FieldDescriptor, row modelRow) {
		isConfigured := !attribute.(attr.Value).IsNull()
		if isConfigured || imported && message.Has(field) {
			readField(attribute, message, field, row)
		}
		if limit, ok := attribute.(*types.Int64); ok && isConfigured && limit.IsNull() {
			*limit = types.Int64Value(unlimited)
		} else if text, ok := attribute.(*types.String); ok && !isConfigured && text.ValueString() == row.defaultValue {
			*text = types.StringNull()
		}
	})
}

// writeConfigured copies only the attributes that are configured. A target that already matches them stays unchanged.
func writeConfigured(model any, target proto.Message) {
	message := target.ProtoReflect()
	forEachAttribute(model, message.Descriptor(), func(attribute any, field protoreflect.FieldDescriptor, row modelRow) {
		if value := attribute.(attr.Value); value.Equal(types.Int64Value(unlimited)) {
			message.Clear(field)
		} else if !value.IsNull() && (message.Has(field) || !value.Equal(types.StringValue(row.defaultValue))) {
			writeField(attribute, message, field)
		}
	})
}

func readField(attribute any, message protoreflect.Message, field protoreflect.FieldDescriptor, row modelRow) {
	value, isSet := message.Get(field), message.Has(field) || !field.HasPresence()
	switch attribute := attribute.(type) {
	case *types.Bool:
		if *attribute = types.BoolNull(); isSet {
			*attribute = types.BoolValue(value.Bool())
		}
	case *types.Int64:
		if *attribute = types.Int64Null(); value.Uint() > math.MaxInt64 && strings.HasPrefix(row.field, "retention_") {
			*attribute = types.Int64Value(unlimited)
		} else if isSet {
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
}

func writeField(attribute any, message protoreflect.Message, field protoreflect.FieldDescriptor) {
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
}

// enumValidators accepts the names of an enum's values, other than zero, and any further names.
func enumValidators(zero protoreflect.Enum, names ...string) []validator.String {
	enum := zero.Descriptor()
	for i := 1; i < enum.Values().Len(); i++ {
		names = append(names, strings.ToLower(strings.TrimPrefix(string(enum.Values().Get(i).Name()), enumPrefix(enum))))
	}
	return []validator.String{stringvalidator.OneOf(names...)}
}

// modelUnits has the units of the model's bounds, in milliseconds or bytes.
var modelUnits = map[string]int64{"": 1, "ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "B": 1, "MiB": 1 << 20}

// rangeValidator accepts the range that the model gives an attribute. The model must have one.
func rangeValidator(attribute string) validator.Int64 {
	parse := func(text string) int64 {
		unit := strings.TrimLeft(text, "0123456789")
		number, _ := strconv.ParseInt(strings.TrimSuffix(text, unit), 10, 64)
		return number * modelUnits[unit]
	}
	row := modelRows[slices.IndexFunc(modelRows, func(row modelRow) bool { return row.attribute == attribute && row.bounds != "" })]
	minimum, maximum, _ := strings.Cut(row.bounds, "..")
	if maximum == "" {
		return int64validator.AtLeast(parse(minimum))
	}
	return int64validator.Between(parse(minimum), parse(maximum))
}

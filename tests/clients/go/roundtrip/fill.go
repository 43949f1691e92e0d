package main

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
)

// special has two values for each type that has its own JSON form: an ordinary one, and a zero or the other case of a union.
var special = map[string][2]string{
	"FieldsV1":                     {`{"f:a":{}}`, `{}`},
	"IntOrString":                  {`"#%"`, `0`},
	"JSON":                         {`{"a":[#]}`, `false`},
	"JSONSchemaPropsOrArray":       {`{"title":"#"}`, `[{"title":"#"}]`},
	"JSONSchemaPropsOrBool":        {`{"title":"#"}`, `false`},
	"JSONSchemaPropsOrStringArray": {`{"title":"#"}`, `["#"]`},
	"MicroTime":                    {`"#-01-02T03:04:05.000006Z"`, `"1970-01-01T00:00:00.000000Z"`},
	"Quantity":                     {`"#Mi"`, `"0"`},
	"RawExtension":                 {`{"a":[#]}`, `{}`},
	"Time":                         {`"#-01-02T03:04:05Z"`, `"1970-01-01T00:00:00Z"`},
}

// A filler sets all fields of an object.
type filler struct {
	random *rand.Rand
	// With zeros, all pointers, lists and maps are set, but contain zero values, which an encoder can mistake for absent ones.
	zeros bool
}

// fill sets a value. The types of the structures around it end the recursion of JSON schemas.
func (f filler) fill(value reflect.Value, around []reflect.Type) {
	of, number := value.Type(), 2000+f.random.IntN(8000)
	if texts, found := special[of.Name()]; found {
		text := texts[0]
		if f.zeros {
			text = texts[1]
		}
		parse([]byte(strings.ReplaceAll(text, "#", fmt.Sprint(number))), value.Addr().Interface())
		return
	}
	filled := func(of reflect.Type) reflect.Value {
		inner := reflect.New(of).Elem()
		f.fill(inner, around)
		return inner
	}
	switch kind := of.Kind(); {
	case kind == reflect.Struct:
		// The scheduling of Jobs is off, and its types are of an alpha version.
		if slices.Contains(around, of) || of.Name() == "TypeMeta" || of.Name() == "JobSchedulingConfiguration" {
			return
		}
		for _, field := range value.Fields() {
			f.fill(field, append(around, of))
		}
	case kind == reflect.Pointer:
		value.Set(filled(of.Elem()).Addr())
	case kind == reflect.Slice:
		value.Set(reflect.Append(value, filled(of.Elem())))
	case kind == reflect.Map:
		value.Set(reflect.MakeMap(of))
		value.SetMapIndex(filled(of.Key()), filled(of.Elem()))
	case f.zeros:
	case kind == reflect.String:
		value.SetString(fmt.Sprintf("<é\"%d", number))
	case kind == reflect.Bool:
		value.SetBool(true)
	case kind == reflect.Int64:
		// A float64 cannot hold this number.
		value.SetInt(1<<60 + int64(number))
	case kind == reflect.Float64:
		value.SetFloat(float64(number) + 0.5)
	default:
		value.Set(reflect.ValueOf(-number).Convert(of))
	}
}

package dryrun

import (
	"reflect"
	"slices"
	"strings"
)

// textFunctions are really called if their arguments are known.
var textFunctions = map[string]any{
	"strings.Cut": strings.Cut, "strings.CutPrefix": strings.CutPrefix, "strings.Fields": strings.Fields,
	"strings.HasPrefix": strings.HasPrefix, "strings.ReplaceAll": strings.ReplaceAll,
	"strings.FieldsSeq": strings.Fields, "strings.Split": strings.Split, "strings.TrimPrefix": strings.TrimPrefix,
}

// library does the work of the functions of the standard library with which tables are built. If
// code builds a table with another one, add it here.
func (r *Run) library(name string, arguments []Value) (results []Value, done bool) {
	if f, ok := textFunctions[name]; ok {
		return r.callWithTexts(reflect.ValueOf(f), arguments), true
	}
	elements, exact := at(arguments, 0).Elements()
	switch name {
	case "cmp.Or":
		return []Value{Join(elements...)}, true
	case "slices.Concat":
		return []Value{r.concat(elements...)}, exact
	case "slices.Backward": // not exact, because the indexes are different
		slices.Reverse(elements)
		return []Value{r.slice(elements, false)}, true
	case "strings.Join":
		words := make([]string, len(elements))
		separator, known := Known[string](at(arguments, 1))
		for i, element := range elements {
			words[i], done = Known[string](element)
			known = known && done
		}
		return []Value{Of(strings.Join(words, separator))}, known && exact
	case "slices.Clone", "slices.Clip":
		return []Value{r.slice(elements, exact)}, true
	case "slices.IndexFunc":
		for i, element := range elements {
			found, known := Known[bool](at(r.Call(at(arguments, 1), element), 0))
			if !known {
				break
			} else if found {
				return []Value{Of(int64(i))}, true
			}
		}
	case "maps.Copy":
		for _, one := range at(arguments, 1) {
			if from, ok := one.Data.(*Object); ok {
				for _, key := range from.Keys {
					r.writeAll(arguments[0], key, from.Get(key), Of(Nil{}))
				}
			}
		}
	}
	return nil, false
}

func (r *Run) callWithTexts(f reflect.Value, arguments []Value) (results []Value) {
	texts := make([]reflect.Value, f.Type().NumIn())
	for i := range texts {
		text, ok := Known[string](at(arguments, i))
		if !ok {
			return nil
		}
		texts[i] = reflect.ValueOf(text)
	}
	for _, result := range f.Call(texts) {
		v := Of(result.Interface())
		if words, ok := result.Interface().([]string); ok {
			var elements []Value
			for _, word := range words {
				elements = append(elements, Of(word))
			}
			v = r.slice(elements, true)
		}
		results = append(results, v)
	}
	return results
}

package managedkeys

import (
	"encoding/json"
	"maps"
	"net/http"
	"reflect"
	"strconv"
	"strings"
	"sync"
	"time"

	"tumbler/internal/service/route"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/orchestrator"
)

// OpenAPIPath is where everybody can read the OpenAPI document of /api/v4.
const OpenAPIPath = prefix + "openapi.json"

// openAPI returns the document. It is made from the table of endpoints and from the types of their
// bodies, so it cannot fall behind them.
var openAPI = sync.OnceValue(func() json.RawMessage {
	schemas, paths := components{}, map[string]schema{}
	for _, e := range (&server{}).endpoints() {
		if paths[e.Path] == nil {
			paths[e.Path] = schema{}
		}
		paths[e.Path][strings.ToLower(e.Method)] = schemas.describeEndpoint(e)
	}
	raw, _ := json.Marshal(schema{ // it has only maps, lists, texts and numbers
		"openapi": "3.0.3",
		"info":    schema{"title": "Tumbler: vaults, keystores, templates and managed keys", "version": "4"},
		"paths":   paths, "security": []schema{{"token": []string{}}},
		"components": schema{
			"schemas":         schemas,
			"securitySchemes": schema{"token": schema{"type": "http", "scheme": "bearer", "description": "From POST /identity/token."}},
		},
	})
	return raw
})

func serveOpenAPI(w http.ResponseWriter, r *http.Request) {
	if _, err := route.ParseQuery(r, nil); err != nil {
		route.StateOf(r).Protocol.Fail(w, r, err)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	_, _ = w.Write(openAPI()) // an error means that the client has disconnected
}

// components has the schemas of structs, by their names.
type components map[string]schema

func (c components) describeEndpoint(e endpoint) schema {
	o, text := e.operation, schema{"type": "string"}
	parameters := []schema{}
	hasID := strings.Contains(e.Path, "{id}")
	if hasID {
		parameters = append(parameters, schema{"name": "id", "in": "path", "required": true, "schema": text})
	}
	if hasID && e.Method != http.MethodGet && e.Action != kms.ActionSyncVault && e.Action != kms.ActionApprove && e.Action != kms.ActionReject {
		parameters = append(parameters, schema{"name": "If-Match", "in": "header", "required": true, "schema": text, "description": "An ETag, or * for any edition."})
	}
	if e.Method != http.MethodGet {
		parameters = append(parameters, schema{"name": "Prefer", "in": "header", "schema": text, "description": "With respond-async, the call does not wait for keystores."})
	}
	answer := func(status int) schema {
		out := schema{"description": http.StatusText(status)}
		if status != http.StatusNoContent {
			out["content"] = c.content(o.out)
		}
		if status != http.StatusNoContent && o.out.Implements(reflect.TypeFor[route.WithETag]()) {
			out["headers"] = schema{"ETag": schema{"required": true, "schema": text}}
		}
		return out
	}
	failure := schema{"description": "The call was refused, or has failed.", "content": c.content(reflect.TypeFor[v4Error]())}
	answers := schema{strconv.Itoa(o.status): answer(o.status), "4XX": failure, "5XX": failure}
	if e.Method == http.MethodDelete {
		answers["204"] = answer(http.StatusNoContent)
	}
	for _, p := range o.parameters {
		described := schema{"name": p.name, "in": "query", "explode": false, "schema": p.schema}
		if p.description != "" {
			described["description"] = p.description
		}
		if parameters = append(parameters, described); p.name == "dry_run" {
			answers["200"] = answer(http.StatusOK)
		}
	}
	words := strings.NewReplacer("/{id}", "_by_id", "/", "_").Replace(strings.TrimPrefix(e.Path, prefix))
	out := schema{
		"operationId": strings.ToLower(e.Method) + "_" + words, "description": "The caller needs a role that allows " + string(e.Action) + ".",
		"parameters": parameters, "responses": answers,
	}
	if o.in != reflect.TypeFor[noFields]() {
		out["requestBody"] = schema{"required": true, "content": c.content(o.in)}
	}
	return out
}

func (c components) content(t reflect.Type) schema {
	return schema{"application/json": schema{"schema": c.describe(t, "")}}
}

// specialTypes has the schemas of types that say more than their kind does.
var specialTypes = map[reflect.Type]schema{
	reflect.TypeFor[time.Time]():           {"type": "string", "format": "date-time"},
	reflect.TypeFor[v4Time]():              {"type": "string", "format": "date-time"},
	reflect.TypeFor[v4Day]():               {"type": "string", "format": "date"},
	reflect.TypeFor[[]byte]():              {"type": "string", "format": "byte"},
	reflect.TypeFor[keystore.Type]():       {"type": "string", "enum": []keystore.Type{keystore.TypeKMS, keystore.TypeAWS, keystore.TypePKCS11}},
	reflect.TypeFor[orchestrator.Period](): {"type": "string", "description": "A period as in ISO 8601, such as P1Y6M or PT12H. An empty rotation_period means none."},
}

// describe returns the schema of a type. enum has the values that a text can have, separated by
// commas; "": any.
func (c components) describe(t reflect.Type, enum string) schema {
	if special := specialTypes[t]; special != nil {
		return special
	}
	switch t.Kind() {
	case reflect.Pointer:
		return c.describe(t.Elem(), enum)
	case reflect.Slice:
		return schema{"type": "array", "items": c.describe(t.Elem(), enum)}
	case reflect.Map:
		return schema{"type": "object", "additionalProperties": c.describe(t.Elem(), enum)}
	case reflect.Struct:
		name := strings.TrimPrefix(t.Name(), "v4")
		if c[name] == nil {
			properties, required := c.fields(t)
			if c[name] = (schema{"type": "object", "properties": properties, "additionalProperties": false}); required != nil {
				c[name]["required"] = required
			}
		}
		return schema{"$ref": "#/components/schemas/" + name}
	case reflect.Bool:
		return schema{"type": "boolean"}
	case reflect.Float64:
		return schema{"type": "number"}
	case reflect.String:
		if enum != "" {
			return schema{"type": "string", "enum": strings.Split(enum, ",")}
		}
		return schema{"type": "string"}
	}
	return schema{"type": "integer"}
}

// fields returns the schemas of the fields of a struct. A field is required unless JSON may omit
// it, or if an embedded struct has it in its tag required.
func (c components) fields(t reflect.Type) (properties schema, required []string) {
	properties = schema{}
	for field := range t.Fields() {
		name, options, _ := strings.Cut(field.Tag.Get("json"), ",")
		switch {
		case field.Anonymous:
			more, moreRequired := c.fields(field.Type)
			maps.Copy(properties, more)
			required = append(append(required, moreRequired...), strings.Fields(field.Tag.Get("required"))...)
		case field.IsExported():
			if properties[name] = c.describe(field.Type, field.Tag.Get("enum")); !strings.Contains(options, "omit") {
				required = append(required, name)
			}
		}
	}
	return properties, required
}

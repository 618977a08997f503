package compatibility_test

import (
	"fmt"
	"go/types"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/api/grep11"
	"tumbler/api/grep11/wire"
	"tumbler/api/rest"
	"tumbler/api/web"
	"tumbler/tests/compatibility/dryrun"
)

var methods = []string{"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "LIST"}

// wildcard matches a wildcard in a path. Users do not see its name.
var wildcard = regexp.MustCompile(`\{\w+`)

// A route has the JSON documents of a method and a path.
type route struct{ requests, answers []shape }

// A routeReader follows the code that fills an http.ServeMux, and then each handler.
type routeReader struct {
	*jsonWatcher
	t        testing.TB
	handlers map[string]dryrun.Value // by pattern

	requests []shape
	refused  bool // the handler does not take the method
}

func readRoutes(t testing.TB, s *dryrun.Source, f facts) {
	r := &routeReader{t: t}
	r.jsonWatcher = watchJSON(s, core, r.onCall)
	routes := map[string]route{}
	for _, server := range callers(s, "net/http.NewServeMux") {
		if strings.HasPrefix(server.Pkg().Path(), "tumbler/cli/") { // serves only its own page
			continue
		}
		r.handlers = map[string]dryrun.Value{}
		if server.FullName() == "tumbler/internal/service/route.NewServer" {
			r.Call(dryrun.FunctionValue(server), r.Struct("Protocols", r.protocolsOfNode()))
		} else {
			r.Call(dryrun.FunctionValue(server))
		}
		r.readServer(routes)
	}
	for _, outer := range callers(s, "(*net/http.ServeMux).ServeHTTP") { // they refuse requests before any route
		if outer.Name() == "ServeHTTP" {
			refusals := r.documents(t, func() { r.Call(dryrun.FunctionValue(outer), nil, dryrun.Of(user)) })
			routes["errors"] = route{answers: append(routes["errors"].answers, refusals...)}
		}
	}
	r.checkAllReached(t)
	addListed(t, routes, "", rest.Routes())
	addListed(t, routes, "", web.Routes())
	addListed(t, routes, client.AdminPrefix, admin.Routes())
	for name, route := range routes {
		if !strings.HasPrefix(name, "errors") {
			f.add("route %s: exists", name)
		}
		f.addShapes("answer "+name, route.answers)
		for _, line := range slices.Concat(route.requests...) {
			f.add("request %s %s", name, strings.TrimSuffix(line, optional))
		}
	}
}

// protocolsOfNode follows the list in node/services.go, so the record has the routes of every
// service.
func (r *routeReader) protocolsOfNode() dryrun.Value {
	node := r.Source.Lookup("tumbler/node", "Node")
	list, _, _ := types.LookupFieldOrMethod(node.Type(), true, node.Pkg(), "listServices")
	services := r.Call(dryrun.FunctionValue(list.(*types.Func)))
	protocols := r.Source.Lookup("tumbler/internal/service/host", "Protocols")
	return r.Call(dryrun.FunctionValue(protocols.(*types.Func)), services...)[0]
}

func (r *routeReader) readServer(routes map[string]route) {
	// Each route can answer with the errors that an unknown path gets. They are recorded once.
	notFound, _ := r.serve(r.handlers["/"], "GET")
	routes["errors"] = route{answers: append(routes["errors"].answers, notFound.answers...)}
	delete(r.handlers, "/")
	for pattern, handler := range r.handlers {
		tried, path := methods, pattern
		if method, rest, ok := strings.Cut(pattern, " "); ok {
			tried, path = []string{method}, rest
		} else if _, ok := r.serve(handler, "OTHER"); ok {
			r.t.Errorf("%s seems to take every method: set the header Allow for those that it does not take", path)
		}
		for _, method := range tried {
			if found, ok := r.serve(handler, method); ok {
				found.answers = slices.DeleteFunc(found.answers, func(answer shape) bool {
					return slices.ContainsFunc(notFound.answers, func(s shape) bool { return slices.Equal(s, answer) })
				})
				routes[routeName(method, path)] = found
			}
		}
	}
}

func routeName(method, path string) string {
	return method + " " + wildcard.ReplaceAllString(strings.TrimSuffix(path, "{$}"), "{")
}

// serve follows a handler, and reports whether it takes the method.
func (r *routeReader) serve(handler dryrun.Value, method string) (route, bool) {
	r.requests, r.refused = nil, false
	answers := r.documents(r.t, func() { r.Call(handler, dryrun.Of(user), r.Struct("Method", dryrun.Of(method))) })
	return route{r.requests, answers}, !r.refused
}

func (r *routeReader) onCall(name string, arguments []dryrun.Value) ([]dryrun.Value, bool) {
	switch name {
	case "(*net/http.ServeMux).Handle", "(*net/http.ServeMux).HandleFunc":
		if handler := arguments[2][0].Type; handler.IsConcrete() && handler.Underlying().String() == "string" {
			return nil, true // this ServeMux only finds the names of calls, for the metrics
		}
		pattern, ok := dryrun.Known[string](arguments[1])
		if !ok {
			r.t.Errorf("%s adds a route whose pattern is unknown: teach package dryrun to follow it", r.Stack[0].Declared)
		}
		r.handlers[pattern] = arguments[2]
		return nil, true
	case "(net/http.Header).Set":
		r.refused = r.refused || arguments[1].Has("Allow", 0)
	case "tumbler/strictjson.Unmarshal":
		r.requests = append(r.requests, shapeOf(arguments[1]))
	case "tumbler/internal/api/transit.decodeInput": // it works by reflection
		r.requests = append(r.requests, shapeOf(arguments[1]))
		return nil, true
	}
	return nil, false
}

// addListed checks that the dry run has found each route in a list of the running program. It adds
// the old paths in the list, which work like their Successor.
func addListed[Route any](t testing.TB, routes map[string]route, prefix string, list []Route) {
	for _, listed := range list {
		field := func(name string) string {
			if v := reflect.ValueOf(listed).FieldByName(name); v.IsValid() { // not each release has a Successor
				return v.String()
			}
			return ""
		}
		name := routeName(field("Method"), prefix+field("Path"))
		served := name
		if field("Successor") != "" {
			served = routeName(field("Method"), prefix+field("Successor"))
		}
		if found, ok := routes[served]; ok {
			routes[name] = found
		} else {
			t.Errorf("found no code of the route %s: teach package dryrun to follow how it is added", served)
		}
	}
}

// readGRPC adds the methods that a node serves, and their messages.
func readGRPC(t testing.TB, _ *dryrun.Source, f facts) {
	seen := map[protoreflect.FullName]bool{}
	for name := range grep11.Actions() {
		f.add("grpc %s: exists", name)
		found, _ := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(strings.ReplaceAll(name, "/", ".")))
		m, ok := found.(protoreflect.MethodDescriptor)
		if !ok { // a method of the published service that only answers with an error
			continue
		}
		f.add("grpc %s: takes %s, returns %s", name, m.Input().FullName(), m.Output().FullName())
		addMessage(f, m.Input(), seen)
		addMessage(f, m.Output(), seen)
	}
	if len(seen) == 0 {
		t.Error("found no message of gRPC")
	}
	addMessage(f, new(wire.Grep11Error).ProtoReflect().Descriptor(), seen)
}

func addMessage(f facts, m protoreflect.MessageDescriptor, seen map[protoreflect.FullName]bool) {
	if seen[m.FullName()] {
		return
	}
	seen[m.FullName()] = true
	for i := range m.Fields().Len() {
		field := m.Fields().Get(i)
		kind := field.Kind().String()
		if inner := field.Message(); inner != nil {
			kind = string(inner.FullName())
			addMessage(f, inner, seen)
		}
		if enum := field.Enum(); enum != nil {
			kind = string(enum.FullName())
			for i := range enum.Values().Len() {
				f.add("grpc %s: %d", enum.Values().Get(i).FullName(), enum.Values().Get(i).Number())
			}
		}
		if group := field.ContainingOneof(); group != nil && !group.IsSynthetic() {
			kind += fmt.Sprint(" in ", group.Name())
		}
		f.add("grpc %s: field %d, %v %s", field.FullName(), field.Number(), field.Cardinality(), kind)
	}
}

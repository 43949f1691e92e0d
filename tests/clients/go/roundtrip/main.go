// Roundtrip sends every field of every kind through the server of KUBECONFIG, with client-go in JSON and in protobuf.
//
// No object with all fields is valid, so the trip has two halves, and the caller puts the objects into the store between them:
//
//	roundtrip write AUDIT-LOG   sends the objects, compares what the server has decoded, and prints the samples
//	roundtrip read SAMPLES      compares what get, list and watch return
package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"maps"
	"math/rand/v2"
	"os"
	"path"
	"reflect"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"
)

var (
	scheme  = runtime.NewScheme()
	codecs  = serializer.NewCodecFactory(scheme, serializer.EnableStrict)
	formats = []string{runtime.ContentTypeJSON, runtime.ContentTypeProtobuf}
	ctx     = context.Background()
	faults  int
)

// A sample is one object in one format.
type sample struct {
	Kind                     schema.GroupVersionKind
	Collection, Name, Format string
	IsStored                 bool
	Sent, Decoded            json.RawMessage
	refusal                  error
}

func main() {
	log.SetFlags(0)
	steps := map[string]func(string){"write": write, "read": read}
	if len(os.Args) != 3 || steps[os.Args[1]] == nil {
		log.Fatal("usage: roundtrip write AUDIT-LOG | roundtrip read SAMPLES")
	}
	steps[os.Args[1]](os.Args[2])
	if faults > 0 {
		log.Fatalf("%d faults", faults)
	}
}

func write(auditLog string) {
	var samples []*sample
	for _, version := range versions() {
		var list metav1.APIResourceList
		parse(must(client(version, formats[0]).Get().AbsPath(prefix(version)).DoRaw(ctx)), &list)
		for _, resource := range list.APIResources {
			// The options of exec, attach and proxies are no bodies.
			if !strings.HasSuffix(resource.Kind, "Options") && (allows(resource, "create") || allows(resource, "update")) {
				for _, format := range formats {
					for _, zeros := range []bool{false, true} {
						samples = append(samples, send(version, resource, format, zeros, uint64(len(samples))))
					}
				}
			}
		}
	}
	decoded := map[string]json.RawMessage{}
	for line := range bytes.Lines(must(os.ReadFile(auditLog))) {
		var event struct {
			AuditID       string
			RequestObject json.RawMessage
		}
		parse(line, &event)
		decoded[event.AuditID] = event.RequestObject
	}
	for _, s := range samples {
		if s.Decoded = decoded[s.Name]; s.Decoded == nil {
			s.fail("was not decoded: %v", s.refusal)
			continue
		}
		s.compare("write", func() (runtime.Object, error) { return runtime.Decode(codecs.UniversalDeserializer(), s.Decoded) })
	}
	must(os.Stdout.Write(must(json.Marshal(samples))))
}

// versions returns all served versions, except those of Skep's own kinds, which have no Go types.
func versions() []schema.GroupVersion {
	all := []schema.GroupVersion{{Version: "v1"}}
	var list metav1.APIGroupList
	parse(must(client(all[0], formats[0]).Get().AbsPath("/apis").DoRaw(ctx)), &list)
	for _, version := range metav1.ExtractGroupVersions(&list) {
		if !strings.Contains(version, ".skep.dev/") {
			all = append(all, must(schema.ParseGroupVersion(version)))
		}
	}
	return all
}

func send(version schema.GroupVersion, resource metav1.APIResource, format string, zeros bool, seed uint64) *sample {
	kind := version.WithKind(resource.Kind)
	kind.Group, kind.Version = cmp.Or(resource.Group, kind.Group), cmp.Or(resource.Version, kind.Version)
	plural, subresource, _ := strings.Cut(resource.Name, "/")
	s := &sample{Kind: kind, Format: format, Name: fmt.Sprint("sample-", seed), IsStored: allows(resource, "list")}
	object := must(scheme.New(kind))
	filler{rand.New(rand.NewPCG(seed, 0)), zeros}.fill(reflect.ValueOf(object).Elem(), nil)
	object.GetObjectKind().SetGroupVersionKind(kind)
	metadata := must(meta.Accessor(object))
	metadata.SetName(s.Name)
	metadata.SetNamespace("")
	metadata.SetResourceVersion("")
	if resource.Namespaced {
		metadata.SetNamespace("default")
		plural = "namespaces/default/" + plural
	}
	s.Collection, s.Sent = path.Join(prefix(version), plural), must(json.Marshal(object))

	request := client(kind.GroupVersion(), format).Post().AbsPath(s.Collection)
	if subresource != "" {
		request.Suffix(s.Name, subresource)
	}
	if !allows(resource, "create") {
		request.Verb("PUT")
	}
	request.Param("dryRun", "All").Param("fieldValidation", "Strict").SetHeader("Audit-ID", s.Name)
	var code int
	if s.refusal = request.Body(object).Do(ctx).StatusCode(&code).Error(); code == 0 || code >= 500 {
		s.fail("status %d: %v", code, s.refusal)
	}
	return s
}

func read(file string) {
	var samples []*sample
	parse(must(os.ReadFile(file)), &samples)
	for _, s := range slices.DeleteFunc(samples, func(s *sample) bool { return !s.IsStored }) {
		server := client(s.Kind.GroupVersion(), s.Format)
		selected := func() *rest.Request {
			return server.Get().AbsPath(s.Collection).Param("fieldSelector", "metadata.name="+s.Name)
		}
		var format string
		s.compare("get", server.Get().AbsPath(s.Collection, s.Name).Do(ctx).ContentType(&format).Get)
		if format != s.Format {
			s.fail("the answer is %s", format)
		}
		s.compare("list", func() (runtime.Object, error) {
			list, err := selected().Do(ctx).Get()
			if meta.LenList(list) != 1 {
				return nil, cmp.Or(err, fmt.Errorf("%d items", meta.LenList(list)))
			}
			return must(meta.ExtractList(list))[0], err
		})
		s.compare("watch", func() (runtime.Object, error) {
			watch, err := selected().Param("watch", "true").Watch(ctx)
			if err != nil {
				return nil, err
			}
			defer watch.Stop()
			return (<-watch.ResultChan()).Object, nil
		})
	}
}

// compare reports each field in which an object differs from the one that was sent.
func (s *sample) compare(step string, get func() (runtime.Object, error)) {
	object, err := get()
	metadata, isObject := object.(metav1.Object)
	if err != nil || !isObject {
		s.fail("%s returns %T: %v", step, object, err)
		return
	}
	metadata.SetResourceVersion("")
	// Kubernetes, too, repeats the status of an autoscaler of version 1 in this annotation.
	delete(metadata.GetAnnotations(), "autoscaling.alpha.kubernetes.io/current-metrics")
	object.GetObjectKind().SetGroupVersionKind(s.Kind)
	var sent, got any
	parse(s.Sent, &sent)
	parse(must(json.Marshal(object)), &got)
	s.diff(step+" ", sent, got)
}

func (s *sample) diff(at string, sent, got any) {
	switch sent := sent.(type) {
	case map[string]any:
		if got, ok := got.(map[string]any); ok {
			both := maps.Clone(sent)
			maps.Copy(both, got)
			for key := range both {
				s.diff(at+"."+key, sent[key], got[key])
			}
			return
		}
	case []any:
		if got, ok := got.([]any); ok && len(sent) == 1 && len(got) == 1 {
			s.diff(at+"[0]", sent[0], got[0])
			return
		}
	}
	if !reflect.DeepEqual(sent, got) {
		s.fail("%s: %.200s became %.200s", at, must(json.Marshal(sent)), must(json.Marshal(got)))
	}
}

func (s *sample) fail(format string, values ...any) {
	log.Printf("%s %s as %s: %s", s.Kind.Kind, s.Name, s.Format, fmt.Sprintf(format, values...))
	faults++
}

func client(version schema.GroupVersion, format string) *rest.RESTClient {
	config := must(clientcmd.RESTConfigFromKubeConfig(must(os.ReadFile(os.Getenv("KUBECONFIG")))))
	config.GroupVersion, config.NegotiatedSerializer = &version, codecs.WithoutConversion()
	config.ContentType, config.AcceptContentTypes = format, format
	config.Timeout, config.WarningHandler = 2*time.Minute, rest.NoWarnings{}
	return must(rest.RESTClientFor(config))
}

func prefix(version schema.GroupVersion) string {
	if version.Group == "" {
		return "/api/v1"
	}
	return "/apis/" + version.String()
}

func allows(resource metav1.APIResource, verb string) bool {
	return slices.Contains(resource.Verbs, verb)
}

func parse(text []byte, into any) {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	must(into, decoder.Decode(into))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

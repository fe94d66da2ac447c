package httpapi

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"
)

// route maps a path under /v3/ to an RPC.
type route struct {
	path                         string
	method                       string // /package.Service/Method
	in, out                      protoreflect.MessageType
	clientStreams, serverStreams bool // whether the requests and the responses are streamed
}

// routes returns the routes that are declared in etcd's service descriptors.
func routes() ([]route, error) {
	files, err := concurrencyFiles()
	if err != nil {
		return nil, err
	}
	var all []route
	for _, file := range append(files, pb.File_rpc_proto) {
		for i := range file.Services().Len() {
			methods := file.Services().Get(i).Methods()
			for j := range methods.Len() {
				all = append(all, routesOf(methods.Get(j))...)
			}
		}
	}
	return all, nil
}

// routesOf returns the routes of one method. Most methods have exactly one.
func routesOf(m protoreflect.MethodDescriptor) []route {
	rule, ok := proto.GetExtension(m.Options(), annotations.E_Http).(*annotations.HttpRule)
	if !ok || rule == nil {
		return nil
	}
	one := route{
		method: fmt.Sprintf("/%s/%s", m.Parent().FullName(), m.Name()),
		in:     messageType(m.Input()), out: messageType(m.Output()),
		clientStreams: m.IsStreamingClient(), serverStreams: m.IsStreamingServer(),
	}
	var all []route
	for _, r := range append([]*annotations.HttpRule{rule}, rule.AdditionalBindings...) {
		one.path = r.GetPost()
		all = append(all, one)
	}
	return all
}

// messageType returns the generated Go type of a message, or a dynamic type if there is none.
func messageType(d protoreflect.MessageDescriptor) protoreflect.MessageType {
	if t, err := protoregistry.GlobalTypes.FindMessageByName(d.FullName()); err == nil {
		return t
	}
	return dynamicpb.NewMessageType(d)
}

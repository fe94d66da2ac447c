package httpapi

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
)

// route maps a path under /v3/ to an RPC.
type route struct {
	path                         string
	method                       string // /package.Service/Method
	in                           protoreflect.MessageType
	out                          *schema
	clientStreams, serverStreams bool // whether the requests and the responses are streamed
}

// routes returns the routes that are declared in etcd's service descriptors.
func routes() ([]route, error) {
	files, err := concurrencyFiles()
	if err != nil {
		return nil, err
	}
	var all []route
	responses := schemas{}
	for _, file := range append(files, pb.File_rpc_proto) {
		for i := range file.Services().Len() {
			methods := file.Services().Get(i).Methods()
			for j := range methods.Len() {
				out, err := responses.of(methods.Get(j).Output())
				if err != nil {
					return nil, err
				}
				all = append(all, routesOf(methods.Get(j), out)...)
			}
		}
	}
	return all, nil
}

// routesOf returns the routes of one method. Most methods have exactly one.
func routesOf(m protoreflect.MethodDescriptor, out *schema) []route {
	rule, ok := proto.GetExtension(m.Options(), annotations.E_Http).(*annotations.HttpRule)
	if !ok || rule == nil {
		return nil
	}
	one := route{
		method: fmt.Sprintf("/%s/%s", m.Parent().FullName(), m.Name()),
		in:     messageType(m.Input()), out: out,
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

// The Election and Lock services are defined in etcd's server module, which kvd does not import.
// The code below rebuilds their descriptors so that they can be served as JSON.

const (
	headerType = ".etcdserverpb.ResponseHeader"
	kvType     = ".mvccpb.KeyValue"
	leaderType = ".v3electionpb.LeaderKey"
)

func concurrencyFiles() ([]protoreflect.FileDescriptor, error) {
	var files []protoreflect.FileDescriptor
	for _, f := range []*descriptorpb.FileDescriptorProto{electionFile(), lockFile()} {
		f.Syntax = new("proto3")
		// the files of etcd/api that define ResponseHeader and KeyValue
		f.Dependency = []string{"rpc.proto", "kv.proto"}
		file, err := protodesc.NewFile(f, protoregistry.GlobalFiles)
		if err != nil {
			return nil, err
		}
		files = append(files, file)
	}
	return files, nil
}

func electionFile() *descriptorpb.FileDescriptorProto {
	return &descriptorpb.FileDescriptorProto{
		Name: new("v3election.proto"), Package: new("v3electionpb"),
		MessageType: []*descriptorpb.DescriptorProto{
			message("CampaignRequest", bytesField("name"), int64Field("lease"), bytesField("value")),
			message("CampaignResponse", messageField("header", headerType), messageField("leader", leaderType)),
			message("LeaderKey", bytesField("name"), bytesField("key"), int64Field("rev"), int64Field("lease")),
			message("LeaderRequest", bytesField("name")),
			message("LeaderResponse", messageField("header", headerType), messageField("kv", kvType)),
			message("ResignRequest", messageField("leader", leaderType)),
			message("ResignResponse", messageField("header", headerType)),
			message("ProclaimRequest", messageField("leader", leaderType), bytesField("value")),
			message("ProclaimResponse", messageField("header", headerType)),
		},
		Service: []*descriptorpb.ServiceDescriptorProto{{
			Name: new("Election"),
			Method: []*descriptorpb.MethodDescriptorProto{
				rpcMethod("Campaign", ".v3electionpb.CampaignRequest", ".v3electionpb.CampaignResponse", "/v3/election/campaign"),
				rpcMethod("Proclaim", ".v3electionpb.ProclaimRequest", ".v3electionpb.ProclaimResponse", "/v3/election/proclaim"),
				rpcMethod("Leader", ".v3electionpb.LeaderRequest", ".v3electionpb.LeaderResponse", "/v3/election/leader"),
				streaming(rpcMethod("Observe", ".v3electionpb.LeaderRequest", ".v3electionpb.LeaderResponse", "/v3/election/observe")),
				rpcMethod("Resign", ".v3electionpb.ResignRequest", ".v3electionpb.ResignResponse", "/v3/election/resign"),
			},
		}},
	}
}

func lockFile() *descriptorpb.FileDescriptorProto {
	return &descriptorpb.FileDescriptorProto{
		Name: new("v3lock.proto"), Package: new("v3lockpb"),
		MessageType: []*descriptorpb.DescriptorProto{
			message("LockRequest", bytesField("name"), int64Field("lease")),
			message("LockResponse", messageField("header", headerType), bytesField("key")),
			message("UnlockRequest", bytesField("key")),
			message("UnlockResponse", messageField("header", headerType)),
		},
		Service: []*descriptorpb.ServiceDescriptorProto{{
			Name: new("Lock"),
			Method: []*descriptorpb.MethodDescriptorProto{
				rpcMethod("Lock", ".v3lockpb.LockRequest", ".v3lockpb.LockResponse", "/v3/lock/lock"),
				rpcMethod("Unlock", ".v3lockpb.UnlockRequest", ".v3lockpb.UnlockResponse", "/v3/lock/unlock"),
			},
		}},
	}
}

// message returns the descriptor of a message whose fields are numbered in the order given.
func message(name string, fields ...*descriptorpb.FieldDescriptorProto) *descriptorpb.DescriptorProto {
	for i, f := range fields {
		f.Number = new(int32(i + 1))
		f.Label = descriptorpb.FieldDescriptorProto_LABEL_OPTIONAL.Enum()
	}
	return &descriptorpb.DescriptorProto{Name: new(name), Field: fields}
}

func bytesField(name string) *descriptorpb.FieldDescriptorProto {
	return &descriptorpb.FieldDescriptorProto{Name: new(name), Type: descriptorpb.FieldDescriptorProto_TYPE_BYTES.Enum()}
}

func int64Field(name string) *descriptorpb.FieldDescriptorProto {
	return &descriptorpb.FieldDescriptorProto{Name: new(name), Type: descriptorpb.FieldDescriptorProto_TYPE_INT64.Enum()}
}

func messageField(name, of string) *descriptorpb.FieldDescriptorProto {
	return &descriptorpb.FieldDescriptorProto{
		Name: new(name), Type: descriptorpb.FieldDescriptorProto_TYPE_MESSAGE.Enum(), TypeName: new(of),
	}
}

func rpcMethod(name, in, out, path string) *descriptorpb.MethodDescriptorProto {
	options := &descriptorpb.MethodOptions{}
	proto.SetExtension(options, annotations.E_Http, &annotations.HttpRule{
		Pattern: &annotations.HttpRule_Post{Post: path}, Body: "*",
	})
	return &descriptorpb.MethodDescriptorProto{
		Name: new(name), InputType: new(in), OutputType: new(out), Options: options,
	}
}

func streaming(m *descriptorpb.MethodDescriptorProto) *descriptorpb.MethodDescriptorProto {
	m.ServerStreaming = new(true)
	return m
}

//go:build packaging

package main

import (
	"bytes"
	"compress/gzip"
	_ "crypto/sha256" // registers the algorithm for package digest
	"encoding/json"
	"fmt"
	"os"
	"path"

	"github.com/opencontainers/go-digest"
	"github.com/opencontainers/image-spec/specs-go"
	oci "github.com/opencontainers/image-spec/specs-go/v1"
)

// blob is a content-addressed part of an image.
type blob struct {
	oci.Descriptor
	data []byte
}

func newBlob(mediaType string, data []byte) blob {
	return blob{oci.Descriptor{MediaType: mediaType, Digest: digest.FromBytes(data), Size: int64(len(data))}, data}
}

// path returns the blob's location in an archive.
func (b blob) path() string {
	return path.Join(oci.ImageBlobsDir, b.Digest.Algorithm().String(), b.Digest.Encoded())
}

// image is the image for one architecture.
type image struct{ layer, config, manifest blob }

func (r release) newImage(arch string) (image, error) {
	entries, err := r.rootFS(arch)
	if err != nil {
		return image{}, err
	}
	layer, err := archive(entries, r.created)
	if err != nil {
		return image{}, err
	}
	var compressed bytes.Buffer
	w := gzip.NewWriter(&compressed)
	if _, err := w.Write(layer); err != nil {
		return image{}, err
	}
	if err := w.Close(); err != nil {
		return image{}, err
	}
	platform := oci.Platform{OS: "linux", Architecture: arch}
	var img image
	img.layer = newBlob(oci.MediaTypeImageLayerGzip, compressed.Bytes())
	img.config = newBlob(oci.MediaTypeImageConfig, encode(oci.Image{
		Created:  &r.created,
		Platform: platform,
		Config:   r.config(),
		RootFS:   oci.RootFS{Type: "layers", DiffIDs: []digest.Digest{digest.FromBytes(layer)}},
	}))
	img.manifest = newBlob(oci.MediaTypeImageManifest, encode(oci.Manifest{
		Versioned: specs.Versioned{SchemaVersion: 2},
		MediaType: oci.MediaTypeImageManifest,
		Config:    img.config.Descriptor,
		Layers:    []oci.Descriptor{img.layer.Descriptor},
	}))
	img.manifest.Platform = &platform
	return img, nil
}

// config returns the defaults for a container. Like etcd's image, this one has no entry point and
// no user, so that commands and manifests that were written for etcd keep their meaning.
func (r release) config() oci.ImageConfig {
	return oci.ImageConfig{
		Cmd:          []string{binDir + "/etcd"},
		Env:          []string{"PATH=" + binDir + ":/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin"},
		WorkingDir:   workDir,
		ExposedPorts: map[string]struct{}{"2379/tcp": {}, "2380/tcp": {}},
		Labels: map[string]string{
			oci.AnnotationTitle:       "kvd",
			oci.AnnotationDescription: "An etcd-compatible key-value store",
			oci.AnnotationVersion:     r.version,
			oci.AnnotationRevision:    r.commit,
			oci.AnnotationLicenses:    "Apache-2.0",
		},
	}
}

// writeSingle writes an archive for one architecture. It is both an OCI layout and an archive in the
// format of "docker save", which has no way to describe several architectures.
func (r release) writeSingle(filename string, img image) error {
	var tags []string
	for _, n := range r.names() {
		tags = append(tags, n.String())
	}
	forDocker := encode([]map[string]any{{"Config": img.config.path(), "Layers": []string{img.layer.path()}, "RepoTags": tags}})
	return r.writeLayout(filename, img.manifest, []blob{img.config, img.layer}, file("/manifest.json", 0o644, forDocker))
}

// writeMultiple writes an OCI layout with an index of all architectures.
func (r release) writeMultiple(filename string, images []image) error {
	var manifests []oci.Descriptor
	var blobs []blob
	for _, img := range images {
		manifests = append(manifests, img.manifest.Descriptor)
		blobs = append(blobs, img.manifest, img.config, img.layer)
	}
	return r.writeLayout(filename, newBlob(oci.MediaTypeImageIndex, index(manifests)), blobs)
}

// writeLayout writes a tar archive of an OCI layout in which all of the image's names refer to root.
func (r release) writeLayout(filename string, root blob, children []blob, extra ...entry) error {
	var named []oci.Descriptor
	for _, n := range r.names() {
		d := root.Descriptor
		d.Annotations = map[string]string{oci.AnnotationRefName: n.tag, "io.containerd.image.name": n.String()}
		named = append(named, d)
	}
	entries := append(extra,
		file("/"+oci.ImageLayoutFile, 0o644, encode(oci.ImageLayout{Version: oci.ImageLayoutVersion})),
		file("/"+oci.ImageIndexFile, 0o644, index(named)))
	for _, b := range append(children, root) {
		entries = append(entries, file("/"+b.path(), 0o644, b.data))
	}
	data, err := archive(entries, r.created)
	if err != nil {
		return fmt.Errorf("write %s: %w", filename, err)
	}
	if err := os.WriteFile(filename, data, 0o644); err != nil {
		return err
	}
	fmt.Println("created image:", filename, r.names())
	return nil
}

func index(manifests []oci.Descriptor) []byte {
	return encode(oci.Index{
		Versioned: specs.Versioned{SchemaVersion: 2},
		MediaType: oci.MediaTypeImageIndex,
		Manifests: manifests,
	})
}

// encode returns the JSON encoding of a value that is known to have one.
func encode(v any) []byte {
	data, err := json.Marshal(v)
	if err != nil {
		panic(err)
	}
	return data
}

package httpapi

import (
	"bufio"
	"net/http"

	"github.com/klauspost/compress/gzhttp"
	"github.com/klauspost/compress/gzip"
	"github.com/prometheus/client_golang/prometheus/promhttp"
)

// scrapeHandler returns the handler of /metrics. On its own, promhttp would spend a third of a scrape in the standard
// library's gzip, or make a system call for every 4 KiB of uncompressed text.
func (s *Server) scrapeHandler() http.HandlerFunc {
	compress, err := gzhttp.NewWrapper(gzhttp.CompressionLevel(gzip.BestSpeed), gzhttp.EnableZstd(false))
	if err != nil {
		panic(err) // the options are constant
	}
	plain := promhttp.HandlerFor(s.gatherer, promhttp.HandlerOpts{DisableCompression: true})
	serve := compress(promhttp.InstrumentMetricHandler(s.registry, plain))
	return func(w http.ResponseWriter, r *http.Request) {
		buffer := bufio.NewWriterSize(w, pieceBytes)
		serve(bufferedResponse{w, buffer}, r)
		buffer.Flush() //nolint:errcheck // the client has disconnected
	}
}

// bufferedResponse is a response whose body passes through a buffer.
type bufferedResponse struct {
	http.ResponseWriter
	buffer *bufio.Writer
}

func (w bufferedResponse) Write(b []byte) (int, error) { return w.buffer.Write(b) }

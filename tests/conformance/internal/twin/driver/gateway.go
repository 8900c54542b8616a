package driver

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// gateway drives the JSON API of one endpoint over HTTP/1.1, as a script does. It retries nothing.
type gateway struct {
	client     *http.Client
	url, token string
}

// object is a request. A []byte in it is encoded as base64, as the API expects.
type object map[string]any

type keyValue struct {
	Version int64 `json:",string"`
}

func connectGateway(config settings) (library, error) {
	transport := &http.Transport{TLSClientConfig: config.tls, MaxIdleConnsPerHost: 100}
	g := gateway{client: &http.Client{Transport: transport}, url: config.endpoints[0]}
	if config.password != "" {
		var login struct{ Token string }
		if err := g.call(context.Background(), "auth/authenticate", object{"name": "root", "password": config.password}, &login); err != nil {
			return nil, err
		}
		g.token = login.Token
	}
	return g.execute, errorOf(g.execute(context.Background(), command{operation: "get", key: "connected"}))
}

func (g gateway) execute(ctx context.Context, c command) (int64, error) {
	var response struct{ Kvs []keyValue }
	switch c.operation {
	case "get":
		if err := g.call(ctx, "kv/range", object{"key": []byte(c.key)}, &response); err != nil || len(response.Kvs) == 0 {
			return 0, err
		}
		return response.Kvs[0].Version, nil
	case "put":
		return 0, g.call(ctx, "kv/put", object{"key": []byte(c.key), "value": values()[:c.number]}, &response)
	case "list":
		err := g.call(ctx, "kv/range", object{"key": []byte(c.key), "range_end": []byte(clientv3.GetPrefixRangeEnd(c.key))}, &response)
		return int64(len(response.Kvs)), err
	case "probe":
		body, err := g.send(ctx, http.MethodGet, c.key, nil)
		if err != nil {
			return 0, err
		}
		return 0, body.Close()
	case "watch":
		return 0, g.watch(ctx, c)
	}
	return 0, unsupported(c)
}

func (g gateway) watch(ctx context.Context, c command) error {
	body, err := g.post(ctx, "watch", object{"create_request": object{"key": []byte(c.key)}})
	if err != nil {
		return err
	}
	defer body.Close()
	for messages := json.NewDecoder(body); ; {
		var message struct {
			Result struct {
				Created, Canceled bool
				Events            []struct{ Kv keyValue }
			}
			Error json.RawMessage
		}
		switch err := messages.Decode(&message); {
		case err != nil:
			return err
		case message.Error != nil || message.Result.Canceled:
			return fmt.Errorf("the watch has ended: %s", message.Error)
		case message.Result.Created:
			c.notify(0)
		}
		for _, event := range message.Result.Events {
			c.notify(event.Kv.Version)
		}
	}
}

func (g gateway) call(ctx context.Context, path string, request object, response any) error {
	body, err := g.post(ctx, path, request)
	if err != nil {
		return err
	}
	defer body.Close()
	return json.NewDecoder(body).Decode(response)
}

func (g gateway) post(ctx context.Context, path string, message object) (io.ReadCloser, error) {
	encoded, err := json.Marshal(message)
	if err != nil {
		return nil, err
	}
	return g.send(ctx, http.MethodPost, "/v3/"+path, encoded)
}

func (g gateway) send(ctx context.Context, method, path string, body []byte) (io.ReadCloser, error) {
	request, err := http.NewRequestWithContext(ctx, method, g.url+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	if g.token != "" {
		request.Header.Set("Authorization", g.token)
	}
	response, err := g.client.Do(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode != http.StatusOK {
		defer response.Body.Close()
		text, _ := io.ReadAll(io.LimitReader(response.Body, 300))
		return nil, fmt.Errorf("%s: %s", response.Status, text)
	}
	return response.Body, nil
}
